"""Keeps a script's own results those of the main run, when the script also runs once without each site.

`p2pnode run HOME -- python SCRIPT` starts the script anew for each run of a set. The code that follows the training
usually saves or evaluates the model. It would overwrite the main run's files with a model that lacks one site's data.
So in a run that leaves a site out, the script ends with its training, and only that command may start such a run.
A script that the command starts again for a finished run ends there too.
"""

import os
import shlex
from collections.abc import Iterator

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_GOOD, ConfigError
from p2pnode.findings import Finding
from p2pnode.loop import environment


def require_started_by_command(home: Home, genesis: Genesis) -> None:
    """Checks that `p2pnode run` has started this script, if the network leaves a site out.

    Raises:
        ConfigError: The user has started the script directly.
    """
    if genesis.left_out is not None and os.environ.get(environment.LEFT_OUT) != genesis.left_out.member:
        raise ConfigError(
            f"{home.genesis}: the home is in the run without {genesis.left_out.member}, whose model the script would "
            "take for the network's",
            remedy=_start_by_command(home),
            code="leave-one-out.script-started-directly",
        )


def unattended_runs(home: Home, genesis: Genesis) -> Iterator[Finding]:
    """Yields a note if runs without each site follow this one, and no command will start the script for them."""
    if genesis.leave_one_out and environment.LEFT_OUT not in os.environ:
        text = f"this script trains only the main run, and not the {len(genesis.members)} that each leave a site out"
        yield Finding("leave-one-out.runs-follow", "note", text, f"afterwards, {_start_by_command(home)}")


def end_script_if_left_out() -> None:
    """Ends the script after its training, if its run leaves a site out. Every rank of `torchrun` must call this."""
    if os.environ.get(environment.LEFT_OUT):
        raise SystemExit(EXIT_GOOD)


def end_script_if_repeated(*, has_trained: bool) -> None:
    """Ends a script that has saved its results before, unless it has more to train. Every rank must call this."""
    if os.environ.get(environment.ENDED_WELL) and not has_trained:
        raise SystemExit(EXIT_GOOD)


def _start_by_command(home: Home) -> str:
    return f"start the script by `p2pnode run {shlex.quote(str(home.path))} -- python SCRIPT`"
