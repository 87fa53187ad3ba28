"""Plants canaries in the rows, attributes, arguments and paths of real sites, and looks for them in all that leaves.

    scripts/soak canaries --seeds 1 --seed 0

It reads the invitations, the plaintext of each TLS connection, the reports and the exports. It finds copies, and
nothing that is computed from a record. It also checks that the consent lists each kind of thing that a node sends.
"""

import argparse
import os
import shutil
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

os.environ["OMP_NUM_THREADS"] = "1"  # before torch loads

from tests.canaries import networks
from tests.commands import Commands
from tests.startup import warm_server, warm_start


@contextmanager
def tapped_commands():
    """Gives `Commands` whose processes, and the scripts that these start, record what they send."""
    root = Path(__file__).parents[2]
    with warm_server.serving("tests.canaries.tap", "tests.stories.warmth") as server:
        variables = {warm_start.SERVER: server, warm_start.WANTED: warm_start.fingerprint()}
        with patch.dict(os.environ, variables, PYTHONPATH=f"{root}/tests/startup{os.pathsep}{root}"):
            yield Commands(server)


def main():
    parser = argparse.ArgumentParser("scripts/soak canaries", description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=1, help="each gives one network of each kind")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--only", default="", help="run the networks whose description has these words")
    options, found, failed = parser.parse_args(), 0, 0
    seeds = range(options.seed, options.seed + options.seeds)
    cases = [case for seed in seeds for case in networks.cases(seed) if options.only in str(case)]
    with tapped_commands() as forks:
        for case in cases:
            folder = Path(tempfile.mkdtemp(prefix="canaries-")).resolve()
            try:
                lines = networks.violations(case, forks, folder)
            except AssertionError as error:
                failed += 1
                print(f"{case}: FAILED in {folder}\n{error}", flush=True)
                continue
            found += len(lines)
            print(f"{case}: {'; '.join(lines)} (see {folder})" if lines else f"{case}: nothing", flush=True)
            if not lines:
                shutil.rmtree(folder)
    print(f"{len(cases)} networks, {found} findings, {failed} failed")
    return int(bool(found or failed))


if __name__ == "__main__":
    sys.exit(main())
