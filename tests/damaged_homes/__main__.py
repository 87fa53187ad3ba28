"""Checks that no damage to one file of a home, and no changed setting, gives a wrong model or loses a sound one.

    scripts/soak damaged-homes --draws 500 --seed 0

Each seed copies a finished or stopped home. It deletes, truncates, flips or restores one file, or changes one setting.
Then it asks each command for its model, starts the node again, and asks once more.
"""

import argparse
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from tests.damaged_homes.draws import Search


def main():
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser("scripts/soak damaged-homes", None, __doc__, formatter_class=formatter)
    parser.add_argument("--draws", type=int, default=500)
    parser.add_argument("--seed", type=int, default=0, help="of the first draw; the others have the next ones")
    options, failed, kinds = parser.parse_args(), 0, Counter()
    torch.set_num_threads(1)
    with TemporaryDirectory() as folder:
        search = Search(Path(folder))
        for seed in range(options.seed, options.seed + options.draws):
            kinds[(draw := search.draw(seed)).kind] += 1
            if faults := search.faults(draw):
                failed += 1
                print(f"draw {seed} FAILED: {draw}", *faults, sep="\n  ", flush=True)
    print("draws:", dict(kinds), "\nanswers:", dict(search.answers))
    print(f"{options.draws - failed} of {options.draws} draws give only right models and true refusals, and lose none")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
