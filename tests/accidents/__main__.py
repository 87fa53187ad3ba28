"""Checks that a site trains after an accident as if it had only missed those steps, or is told what differs.

    scripts/soak accidents --draws 300 --seed 0

Each seed draws a site's code: a task, a script or a trainer's callback, with an optimizer, a schedule, a scaler and
running statistics. It also draws a recipe and one accident: a value that is not finite, a restart, a long absence, or
more steps. A draw fails if a site differs from its undisturbed twin without being told, is told something untrue, or
loses more than two rounds.
"""

import argparse
import logging
import sys
import warnings
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from tests.accidents.draws import ENTRIES, KINDS, RECIPES, draw
from tests.accidents.networks import run
from tests.accidents.verdicts import FAILURES, VERDICTS, judge


def main():
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser("scripts/soak accidents", None, __doc__, formatter_class=formatter)
    parser.add_argument("--draws", type=int, default=300)
    parser.add_argument("--seed", type=int, default=0, help="of the first draw; the others have the next ones")
    options, counts = parser.parse_args(), Counter()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)  # The verdict reads the warnings from each node's log.
    for seed in range(options.seed, options.seed + options.draws):
        with TemporaryDirectory() as folder:
            verdict = judge(run(drawn := draw(seed), Path(folder)))
        counts.update((row, verdict.name) for row in (drawn.kind, drawn.entry, drawn.recipe, "all"))
        if verdict.name in FAILURES:
            repeat = f"scripts/soak accidents --draws 1 --seed {seed}"
            print(f"draw {seed} FAILED, {verdict.name}: {repeat}", drawn, *verdict.reasons, sep="\n  ", flush=True)
    print(f"{'':18}", *(f"{name:>15}" for name in VERDICTS))
    for row in (*KINDS, *ENTRIES, *RECIPES, "all"):
        print(f"{row:18}", *(f"{counts[row, name]:15}" for name in VERDICTS))
    failed = sum(counts["all", name] for name in FAILURES)
    print(f"{options.draws - failed} of {options.draws} draws are right or told")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
