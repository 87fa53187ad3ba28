"""The entry point of the `p2pnode` command and of `python -m p2pnode`."""

import sys
import time
import traceback
from contextlib import ExitStack

from p2pnode.config.site.threads import prepare_libraries
from p2pnode.errors import EXIT_INTERRUPTED, EXIT_SETTINGS
from p2pnode.system import interrupts, last_collection


def main() -> None:
    """Run the command line. The clock starts before the imports, since users wait for them too."""
    began = time.time()
    interrupts.end_first_process_on_sigterm()
    last_collection.skip()
    prepare_libraries()
    try:
        with ExitStack() as node:
            if sys.argv[1:2] == ["run"]:
                node.enter_context(interrupts.remembered())
                from p2pnode.system.forced_exit import bounded_exit

                node.enter_context(bounded_exit())
            from p2pnode.cli import run

            run(began)
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)
    except ModuleNotFoundError as error:
        library = error.name or ""
        *_, (importer, _) = traceback.walk_tb(error.__traceback__)
        if not library or "." in library or not importer.f_globals["__name__"].startswith("p2pnode."):
            raise  # a wrong version of a library, or an import of the user's code
        # Plain text, since rich may be the missing library.
        print(
            f"refused this command needs the library {library}, which is not installed. Remedy: run "
            "`pip install .` in a clone of p2pnode; in a container, use the node's image instead of the relay's",
            file=sys.stderr,
        )
        sys.exit(EXIT_SETTINGS)


if __name__ == "__main__":
    main()
