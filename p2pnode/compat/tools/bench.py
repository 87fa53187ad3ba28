"""`python -m p2pnode.bench`, which is `scripts/bench`."""

import os
import runpy
import sys
from pathlib import Path


def main() -> None:
    """Run `benchmarks`, which a wheel has in this folder and a clone at its root. Its processes must find it too."""
    here = Path(__file__).resolve()
    folder = next((str(one) for one in (here.parent, here.parents[3]) if (one / "benchmarks/app.py").exists()), None)
    if folder is None:
        sys.exit("this installation has no benchmarks. Remedy: run scripts/bench in a clone of p2pnode")
    sys.path.insert(0, folder)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (folder, os.environ.get("PYTHONPATH"))))
    runpy.run_module("benchmarks", run_name="__main__")


if __name__ == "__main__":
    main()
