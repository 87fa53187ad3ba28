"""Decides how long a node that has a quorum of vectors waits for the other members. The caller passes the time.

If a quorum usually takes T from the beginning of a step, the node waits for a little less than T again. So a somewhat
slower member counts, and one that is always late less than doubles a step.

That is fair only if the honest nodes begin their steps together. An attacker can make one node wait while its peers go
on, so that this node is late for the next step. So once an honest peer is known to have gone on, the node waits only
for a short *grace*, in which the vectors that this peer had can reach it too.

The grace also keeps the waits from growing. At most f nodes can begin a step long before the others, so only their
times include a peer's wait, and the others then cut their longer waits short.
"""

from collections import deque
from statistics import median_low

from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.plan import StepPlan

FIRST_WAIT_S = 5.0
"""The seconds that the first step allows for members that have started together, but not at the same instant."""

WAIT_SHARE, GRACE_SHARE = 0.85, 1 / 6
"""The wait is this share of T, and the grace this share of the wait.

A member that needs 1.5·T and has spent its own grace arrives after 1.71·T, which is in time. A wait that follows from
T plus a peer's grace lasts 0.97·T.
"""

REMEMBERED_STEPS = 4
"""T is the lower median of so many steps, so neither an outage nor a step that the node began late changes it.

With an odd number, attackers that let the nodes go on early in turns can more than double a step.
"""


class Pace:
    """Measures how long one node's quorums take, and derives its waits from that."""

    def __init__(self, plan: StepPlan) -> None:
        self._plan = plan
        self._training_s = self._trained_at = 0.0
        self._own_s = 0.0
        """The node's own work in this step. T is at least that, since a step may be long for all, as by a test."""
        self._entered: float | None = None
        self._quorums_s = deque[float](maxlen=REMEMBERED_STEPS)

    def trained(self, started_at: float, now: float, *, ran_ahead: bool = False) -> None:
        """Records that the node has computed an update. A member that starts late needs as long for its first one.

        If it `ran_ahead`, T includes that training, for which a slower member has had no time. It has lasted no longer
        than the last exchange, nor than the rest of the training.
        """
        if ran_ahead and self._entered is not None:
            self._entered -= min(self._entered - self._trained_at, now - self._entered)
        self._training_s, self._trained_at = self._training_s or now - started_at, now
        self._own_s = 0.0 if self._entered is None else now - self._entered

    def enter(self, now: float) -> None:
        """Records that the node has gone on to another step."""
        self._entered, self._own_s = now, 0.0

    def skip_training(self) -> None:
        """Records that the node does not train in this step, whose time thus says nothing about the next ones."""
        self._entered = None

    @property
    def first_wait(self) -> float:
        """Returns the wait for members that have only just started."""
        return self._within_plan(FIRST_WAIT_S + 2 * self._training_s)

    @property
    def grace(self) -> float:
        """Returns the seconds for which the node still waits once an honest peer has gone on."""
        return GRACE_SHARE * self._within_plan(WAIT_SHARE * min(self._quorums_s, default=self._training_s))

    def wait_after_quorum(self, slot: Slot, now: float) -> float:
        """Records that the node has its quorum in a slot, and returns the seconds for which it may wait there.

        Only the wait in a step's first slot grows. By the later ones, the members' data have already counted.
        """
        if slot != Slot(slot.step):
            return self._plan.patience_s
        if self._entered is not None:
            self._quorums_s.append(now - self._entered)
        seconds = self._within_plan(WAIT_SHARE * max(self._own_s, median_low(self._quorums_s or [0.0])))
        # A single time may include an outage, or a peer's wait at the start.
        return seconds if len(self._quorums_s) > 1 else min(seconds, self.first_wait)

    def _within_plan(self, seconds: float) -> float:
        return max(self._plan.patience_s, min(seconds, self._plan.patience_max_s))
