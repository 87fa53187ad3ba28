"""`python -m benchmarks`, which `scripts/bench` runs."""

import sys

from benchmarks.app import run
from benchmarks.commands import register_commands

register_commands(*sys.argv[1:2])
run()
