"""What the nodes of a testnet do between steps, and what they kept when they were stopped."""

import json
import os
from collections.abc import Sequence
from pathlib import Path

from p2pnode.monitoring.activity import describe_work
from p2pnode.node.endings.record import read_record
from p2pnode.storage.homes.run_files import step_of
from p2pnode.testbed.testnet.provider import NodeView

BUSY_STALLS = 60
"""Busy nodes get so many times `--stall` for a step or gradient. Beyond that, their code probably hangs."""

STALL_STEPS = 3
"""By default, nodes that wait have stalled only after so many times the longest step so far."""

_LOG_TAIL_BYTES = 1024


class StepTimes:
    """Measures the network's longest step, which is long if many nodes share a busy machine.

    The present step counts up to its latest sign of progress. So the time for opening the links also gives the first
    step room, and a stall does not lengthen its own deadline.
    """

    def __init__(self) -> None:
        self._present: tuple[object, float] | None = None
        """The present step, and the time of its first progress."""
        self._longest_s = 0.0

    def progressed(self, step: object, now: float) -> None:
        """Records progress of some node, at a time when the foremost node is in `step`."""
        if self._present is not None:
            self._longest_s = max(self._longest_s, now - self._present[1])
        if self._present is None or self._present[0] != step:
            self._present = (step, now)

    def stall_s(self, least_s: float) -> float:
        """Returns the seconds without progress after which the nodes have stalled, which are at least `least_s`."""
        return max(least_s, round(STALL_STEPS * self._longest_s))


def work_of(node: NodeView) -> str | None:
    """What keeps a node busy; None if it waits or has ended."""
    if node.over:
        return None
    if node.script and read_record(node.home).has_result:
        return "runs the rest of its script"
    if node.latest:
        return describe_work(node.latest)
    return None if node.pid is None else _start_stage(node)


def _start_stage(node: NodeView) -> str:
    """A node that starts has no status yet, but logs its stage."""
    try:
        with node.home.log.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _LOG_TAIL_BYTES))
            return str(json.loads(file.readlines()[-1])["doing"])
    except OSError, ValueError, LookupError, TypeError:
        return "starts"


def describe_stop(nodes: Sequence[NodeView], folder: Path) -> str:
    """What the stopped nodes kept, by the checkpoints that are on the disk."""
    run = describe_run([node for node in nodes if node.honest])
    return _describe_checkpoints(nodes, folder) + (f", in {run}" if run else "")


def describe_run(nodes: Sequence[NodeView]) -> str:
    """Names the run of a set in which the slowest of these nodes is. The text is empty without `leave_one_out`."""
    node = min(nodes, key=lambda node: node.run, default=None)
    if node is None or node.runs == 1:
        return ""
    return f"run {node.run + 1} of {node.runs}" + (f", without {node.left_out}" if node.left_out else "")


def _describe_checkpoints(nodes: Sequence[NodeView], folder: Path) -> str:
    saved = {node.name: _saved_steps(node) for node in nodes}
    lost = [node for node in nodes if node.exit != 0 and saved[node.name] < node.step]
    if lost:
        kept = ", ".join(f"{node.name} kept {saved[node.name]} of {node.step}" for node in lost)
        return f"not all nodes saved their last step: {kept}; their logs are in {folder}"
    if not any(saved.values()):
        return "all nodes were stopped before they completed a step"
    least, most = min(saved.values()), max(saved.values())
    steps = f"step {most}" if least == most else f"steps {least} to {most}"
    return f"all nodes were stopped; {folder} has their checkpoints, of {steps}"


def _saved_steps(node: NodeView) -> int:
    if node.pid is None and node.exit is None:  # it never started, so the home may be an earlier run's
        return 0
    return step_of(node.home.checkpoint) or 0
