"""Searches all pairs of the options of `p2pnode testnet`, for tasks, tables and scripts: `scripts/soak pairs`.

creation: each pair is accepted, or refused with an option that was given and with remedies that help.
runs:     the accepted pairs, packed into few testnets, finish; where the network certifies, with one model.
effects:  each accepted option changes the run, or the user was told that it has no effect.
"""

import argparse
import os
import random
import shutil
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from tests.commands import Commands
from tests.pairs import factors
from tests.pairs.search import PARTS, Search
from tests.startup import warm_server, warm_start


@contextmanager
def warm_commands():
    """As `tests/conftest.py` arranges it for the tests."""
    tests = Path(__file__).resolve().parents[1]
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ["PYTHONPATH"] = os.pathsep.join(map(str, (tests.parent, tests / "pairs/startup", tests / "startup")))
    with warm_server.serving() as server:
        os.environ |= {warm_start.SERVER: server, warm_start.WANTED: warm_start.fingerprint()}
        yield Commands(server)


def main():
    parser = argparse.ArgumentParser("scripts/soak pairs", None, __doc__, formatter_class=argparse.RawTextHelpFormatter)
    names = list(dict(factors.FACTORS))
    parser.add_argument("--seed", type=int, default=0, help="decides which pairs share a testnet")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--kinds", nargs="+", choices=factors.KINDS, default=factors.KINDS)
    parser.add_argument("--recipes", nargs="+", default=factors.RECIPES)
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME", help="vary only these")
    given = parser.parse_args()
    folder, began = Path(tempfile.mkdtemp(prefix="pairs-")), time.monotonic()
    with warm_commands() as commands:
        chosen = [one for one in factors.FACTORS if one[0] in given.only]
        search = Search(folder, commands, chosen, lambda line: print(f"{time.monotonic() - began:5.0f} s  {line}"))
        search.run(given.parts, given.kinds, given.recipes, random.Random(given.seed))
    print(*search.violations, sep="\n")
    print(f"{len(search.creation.outcomes):,} commands, {search.testnets.count} testnets")
    if search.violations:
        sys.exit(f"{len(search.violations)} violations. Their commands run in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    main()
