"""`python -m benchmarks`, which `scripts/bench` runs."""

from benchmarks.app import run
from benchmarks.commands import register_commands

register_commands()
run()
