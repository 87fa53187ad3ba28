"""Decides how long a node that lacks a quorum waits before it skips steps. Pure: the caller passes the time.

A member that lost power cannot sign for its reserved steps, and says so. If f others are silent, the network must skip
these steps. But the same messages arrive if that member lies and an honest one is slow. No node can tell the two cases
apart, so the wait depends on what a lie would cost:

- A skip that a power cut explains takes seconds. All of these together cover at most an eighth of the run.
- No power cut explains a skip in the first step, or of slow steps, which nobody reserves. It takes `DOUBT_S` a step.
- Beyond the eighth, that time doubles with each step: eight steps need most of a day without a quorum.
- The wait is `ACTIVE_FACTOR` times as long while a quorum of members that claim nothing is connected and keeps up.
"""

from collections import deque
from collections.abc import Collection
from statistics import median

from p2pnode.node.steps.meeting import skipped_steps_max
from p2pnode.node.steps.reserved_steps import RESERVED_S
from p2pnode.node.steps.step_protocol import StepProtocol
from p2pnode.protocols.header import PeerId

DOUBT_S = 600.0
"""Seconds without a quorum for each skipped step that no power cut explains."""

DOUBT_STEPS = 100
"""The same in durations of a step, if that is longer."""

ACTIVE_FACTOR = 8

SLOW_STEP_S = 2 * RESERVED_S
"""No member reserves steps that take so long."""

_PACE_STEPS = 16
_DOUBLINGS_MAX = 64


class SkipTimer:
    """Measures the steps of one node, and prices its skips."""

    def __init__(self, node: StepProtocol) -> None:
        self._node = node
        self._durations: deque[float] = deque(maxlen=_PACE_STEPS)
        self._began: tuple[int, int, float] | None = None
        """The current step, the steps skipped before it, and when it began."""

    def note(self, now: float) -> None:
        """Record where the node is. Call it after each batch of events."""
        step, skipped = self._node.position.step, self._node.skipped
        if self._began is not None and self._began[0] == step:
            return
        if self._began is not None and self._began[1] == skipped:
            self._durations.append(now - self._began[2])
        self._began = step, skipped, now

    def wait_s(self, stalled_s: float, connected: Collection[PeerId]) -> float:
        """Seconds without progress before the node skips to its `skip_target`; `stalled_s` or more."""
        node = self._node
        step, target = node.position.step, node.skip_target
        pace = median(self._durations) if self._durations else 0.0
        doubt_s = max(DOUBT_S, DOUBT_STEPS * pace)
        claimed = node.unconfirmed_steps(target)
        seconds = max(stalled_s, 2 * max(1, claimed) * pace)
        if step == 0 or min(self._durations, default=0.0) > SLOW_STEP_S:
            seconds = max(seconds, claimed * doubt_s)
        excess = min(node.skipped + claimed - skipped_steps_max(node.steps), node.believed + claimed)
        if claimed and excess > 0:
            seconds = max(seconds, doubt_s * 2.0 ** min(excess - 1, _DOUBLINGS_MAX))
        if 1 + sum(peer in connected for peer in node.active_peers) < node.exchanging(step).gather_quorum:
            return seconds
        return max(ACTIVE_FACTOR * seconds, 0.0 if self._durations else DOUBT_S)
