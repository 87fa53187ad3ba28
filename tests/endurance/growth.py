"""Measures what a node's process uses, and judges whether that levels off."""

import os
import statistics
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import psutil

from p2pnode.testbed.testnet.provider import NodeView
from tests.machines import require_linux

QUARTERS = 4

BOUNDS = {
    "memory MiB": (1.02, 0.0),
    "files": (1.0, 2.0),
    "threads": (1.0, 2.0),
    "home MiB": (1.1, 0.25),
    "CPU ms": (1.25, 0.0),
}
"""The last quarter may have this multiple of the second one, plus this margin. In the first, the records fill.

The home is measured without its log, which grows up to `log_bytes_max` by design.
"""

Quarter = dict[str, float]


@dataclass(frozen=True, slots=True)
class Sample:
    """What a node used at its `round`, `seconds` after the start of the run. `cpu_s` counts from that of `pid`."""

    node: str
    pid: int
    round: int
    seconds: float
    memory_mib: float
    files: int
    threads: int
    home_mib: float
    log_mib: float
    cpu_s: float


def measure(node: NodeView, seconds: float) -> Sample | None:
    """Returns a sample at the node's latest status, or None if its process has ended."""
    require_linux()
    assert node.pid is not None
    process, home, log = Path(f"/proc/{node.pid}"), 0, 0
    try:
        ticks = process.joinpath("stat").read_text(encoding="utf-8").rpartition(")")[2].split()[11:13]
        files, threads = (len(list((process / folder).iterdir())) for folder in ("fd", "task"))
        memory = psutil.Process(node.pid).memory_info().rss / 2**20
    except OSError, psutil.Error:
        return None
    if not memory:
        return None
    for folder, _, names in os.walk(node.home.path):
        for name in names:
            with suppress(FileNotFoundError):  # the node has just replaced it
                size = Path(folder, name).stat().st_size
                home, log = (home, log + size) if name.startswith(node.home.log.name) else (home + size, log)
    cpu_s = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
    return Sample(node.name, node.pid, node.step, seconds, memory, files, threads, home / 2**20, log / 2**20, cpu_s)


def by_quarters(samples: Sequence[Sample], rounds: int) -> list[Quarter]:
    """Returns one node's figures in each quarter of the run. A quarter lacks those for which it has too few samples.

    Sizes on the disk are maxima, and times are means for a round, between samples of one process. The rest are medians.
    """
    quarters = []
    for quarter in range(QUARTERS):
        within = [one for one in samples if min(QUARTERS * one.round // rounds, QUARTERS - 1) == quarter]
        figures: Quarter = {}
        if within:
            figures["memory MiB"] = statistics.median(one.memory_mib for one in within)
            figures["files"] = statistics.median(one.files for one in within)
            figures["threads"] = statistics.median(one.threads for one in within)
            figures["home MiB"] = max(one.home_mib for one in within)
            figures["log MiB"] = max(one.log_mib for one in within)
        spans = [(first, last) for first, last in pairwise(within) if first.pid == last.pid]
        if passed := sum(last.round - first.round for first, last in spans):
            figures["CPU ms"] = 1000 * sum(last.cpu_s - first.cpu_s for first, last in spans) / passed
            figures["wall ms"] = 1000 * sum(last.seconds - first.seconds for first, last in spans) / passed
        quarters.append(figures)
    return quarters


def growth(name: str, quarters: Sequence[Quarter], *, forked: bool) -> list[str]:
    """Returns a sentence for each figure of a node that has not levelled off, or was not measured.

    The memory of a fork is not judged. A restart resets it, and it can jump once without any leak.
    """
    found, second, last = [], quarters[1], quarters[-1]
    for figure, (factor, margin) in BOUNDS.items():
        if figure not in second or figure not in last:
            found.append(f"{name}: too few samples of {figure}")
        elif last[figure] > factor * second[figure] + margin and not (forked and figure == "memory MiB"):
            found.append(f"{name}: {figure} grew from {second[figure]:.2f} to {last[figure]:.2f}")
    return found
