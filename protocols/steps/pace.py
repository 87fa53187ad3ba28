"""Decides how long a node that has a quorum of vectors waits for the other members. The caller passes the time.

A step's *length* is the time from the node's quorum in the step before to its quorum in this one, so it includes the
last wait. The node waits for half of that. If a step takes T without waiting, the wait grows from T/2 towards T while
a member is late. So a member that takes less than 2T counts in the end, and one that is always late doubles a step.

The node cannot simply wait as long again as its quorum took. That time includes the waits of its peers, so an attacker
that is late for each of them in turn would make the waits grow without a bound. Here, such an inherited wait is halved.
An attacker can still lengthen one step of a node, by completing the quorum before it early. So the node uses the
shortest of its last few lengths, which also ignores an outage. The tests search the attackers' schedules for more harm.
"""

from collections import deque

from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.plan import StepPlan

FIRST_WAIT_S = 5.0
"""The seconds that the first step allows for members that have started together, but not at the same instant."""

REMEMBERED_STEPS = 4
"""The number of recent steps of which the shortest sets the wait. With fewer, attackers can more than double a step."""


class Pace:
    """Measures the lengths of one node's steps, and derives its waits from them."""

    def __init__(self, plan: StepPlan) -> None:
        self._plan = plan
        self._training_s = 0.0
        self._last_quorum: float | None = None
        self._lengths = deque[float](maxlen=REMEMBERED_STEPS)

    def trained(self, since_start_s: float) -> None:
        """Records that the node has computed an update. A member that starts late needs as long for its first one."""
        self._training_s = self._training_s or since_start_s

    @property
    def first_wait(self) -> float:
        """Returns the wait for members that have only just started."""
        return self._within_plan(FIRST_WAIT_S + 2 * self._training_s)

    def begin(self, now: float) -> None:
        """Records that the first wait has ended. It is no part of any step's length."""
        self._last_quorum = now

    def wait_after_quorum(self, slot: Slot, now: float) -> float:
        """Records that the node has its quorum in a slot, and returns the seconds for which it may wait there.

        Only the wait in a step's first slot grows. By the later ones, the members' data have already counted.
        """
        if slot != Slot(slot.step):
            return self._plan.patience_s
        if self._last_quorum is not None:
            self._lengths.append(now - self._last_quorum)
        self._last_quorum = now
        seconds = self._within_plan(min(self._lengths, default=0.0) / 2)
        # A single length may be an outage, or a peer's wait at the start.
        return seconds if len(self._lengths) > 1 else min(seconds, self.first_wait)

    def _within_plan(self, seconds: float) -> float:
        return max(self._plan.patience_s, min(seconds, self._plan.patience_max_s))
