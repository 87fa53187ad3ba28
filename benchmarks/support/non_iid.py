"""The task, the split and the seeds of the benchmarks on sites with very different classes."""

from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "examples" / "non_iid.py"
ALPHA, NODES, SEEDS = 0.1, 5, (31, 32, 33)
