"""Runs five real nodes, one of them an attacker, through many rounds and accidents, and checks that nothing grows.

The accidents are a NaN in a batch, a restart after SIGKILL or SIGTERM, a long absence, and a change of the run's
length. Compare the final accuracy with that of the same command with --calm.
"""

import argparse
import json
import signal
import sys
from dataclasses import asdict
from pathlib import Path

from tests.endurance.report import endure

parser = argparse.ArgumentParser(prog="scripts/soak endurance", description=__doc__)
parser.add_argument("--recipe", choices=("consensus", "trimmed"), required=True)
parser.add_argument("--rounds", type=int, default=20_000)
parser.add_argument("--seed", type=int, default=0, help="the seed of the data, the model and the accidents")
parser.add_argument("--each", type=int, default=10, help="the number of accidents of each kind")
parser.add_argument("--calm", action="store_true", help="keep the attacker, and leave out the accidents")
parser.add_argument("--stall", type=float, default=180.0, help="give up after waiting so many seconds for one thing")
parser.add_argument("--out", type=Path, required=True, help="a new folder for the homes, the samples and the report")
parser.add_argument("--json", action="store_true", help="print the report as JSON")
options = parser.parse_args()
each = 0 if options.calm else options.each
if each < 0 or options.rounds < 100 * max(1, each):
    parser.error(f"--rounds {options.rounds} and --each {each}: give at least 100 rounds, and 100 for each of --each")
if options.out.exists() and (options.out.is_file() or any(options.out.iterdir())):
    parser.error(f"--out {options.out}: it is in use. Name a new folder")
options.out.mkdir(parents=True, exist_ok=True)
signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes end too, and the report is written
report = endure(options.out.resolve(), options.recipe, options.rounds, options.seed, each, options.stall)
if options.json:
    print(json.dumps(asdict(report), indent=2))
else:
    report.show()
sys.exit(bool(report.growth or report.failures))
