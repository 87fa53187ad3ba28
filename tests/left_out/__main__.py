"""Checks that a site that is left out has no effect on the certified model, bit for bit.

    scripts/soak left-out --cases 100 --seed 0

Each seed draws a network of real nodes: a table, a task or a script, with or without BatchNorm, Adam, `--balance`,
weights by samples and `--keep-best`. The network runs four times. Its left-out site is honest, has other data, and
runs two built-in attacks on values.
"""

import argparse
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from tests.left_out.cases import HONEST, draw, effects, outcomes


def main():
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser("scripts/soak left-out", None, __doc__, formatter_class=formatter)
    parser.add_argument("--cases", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0, help="of the first case; the others have the next ones")
    options, failed, runs, arrived = parser.parse_args(), 0, Counter(), Counter()
    torch.set_num_threads(1)
    for seed in range(options.seed, options.seed + options.cases):
        with TemporaryDirectory() as folder:
            found = outcomes(case := draw(seed), Path(folder))
        runs.update(one for one in found if one != HONEST)
        arrived.update(one for one, outcome in found.items() if outcome.sent)
        if differing := effects(found):
            failed += 1
            print(f"case {seed} FAILED: the model differs under {', '.join(differing)}\n  {case}", flush=True)
    print("runs, and those in which a round had an update of the left-out site:")
    print(*(f"  {one:18} {count:3} {arrived[one]:3}" for one, count in sorted(runs.items())), sep="\n")
    print(f"{options.cases - failed} of {options.cases} cases have the same model in all of their runs")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
