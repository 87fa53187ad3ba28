"""Plays seeded stories about the surroundings of a node: `scripts/soak surroundings --stories 50 --seed 0`."""

import argparse
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.surroundings.stories import draw, play

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--stories", type=int, default=50)
parser.add_argument("--seed", type=int, default=0, help="the seed of the first story")
options, failures = parser.parse_args(), 0
for seed in range(options.seed, options.seed + options.stories):
    began = time.monotonic()
    with TemporaryDirectory() as folder:
        problem = play(story := draw(seed), Path(folder))
    failures += bool(problem)
    print(f"seed {seed}, {time.monotonic() - began:.0f} s: {problem or 'right'}: {story}", flush=True)
print(f"{failures} of {options.stories} stories failed")
sys.exit(bool(failures))
