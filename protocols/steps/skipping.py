"""Decides whether a node that has long lacked a quorum skips steps, to which step, and after how long a wait.

A node never completes a slot without a quorum. If the missing members are merely down or silent, it stays in its
slot, however long that takes. It skips only if peers claim to be in a later step.

A member that lost power cannot sign in its reserved steps (`reserved_steps`), and announces that by `Hello`.
If f others are silent, the network must skip these steps. But the same messages arrive if that member lies and an
honest one is slow. No node can distinguish the two cases, so the wait depends on what a lie would cost:

- If a power cut explains the claim, the node waits some seconds. It skips at most an eighth of the run's steps so.
- No power cut explains a claim in the first step, or when steps are slow, because no steps are reserved then. The node
  waits `DOUBT_S` for each step that it would skip.
- Once the eighth is used up, that wait doubles with each further step: eight more steps need most of a day.
- The wait is `ACTIVE_FACTOR` times as long while enough other peers are connected and keep up to complete the step.
"""

from collections import deque
from collections.abc import Collection
from statistics import median

from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.circles import next_step_with_circle
from p2pnode.protocols.steps.meeting import meeting_step, next_step_with_quorum, reserved_steps_max, skipped_steps_max
from p2pnode.protocols.steps.progress import Progress
from p2pnode.protocols.steps.reserved_steps import RESERVED_S
from p2pnode.protocols.steps.stale_model import Resynchroniser

DOUBT_S = 600.0
"""The seconds without a quorum that a node waits for each skipped step that no power cut explains."""

DOUBT_STEPS = 100
"""The same wait as a multiple of a step's usual duration. The longer of the two applies."""

ACTIVE_FACTOR = 8
"""The factor by which a node waits longer while enough peers are active to complete its step without a skip."""

SLOW_STEP_S = 2 * RESERVED_S
"""The duration of a step, in seconds, above which no member reserves steps."""

_PACE_STEPS = 16
_DOUBLINGS_MAX = 64


class Skips:
    """Chooses the step to which a stalled node skips, and counts the steps that the node has left out.

    Attributes:
        in_vain: The number of skips since the node last completed a step.
        steps: The steps that the node has left out for any reason. One jump adds no more than a power cut costs.
        unconfirmed: The steps that it has left out although at most f members claimed to be beyond them.
    """

    def __init__(self, progress: Progress, resync: Resynchroniser) -> None:
        self.progress = progress
        self.in_vain = 0
        self.steps = 0
        self.unconfirmed = 0
        self._resync = resync

    @property
    def target(self) -> int:
        """Returns the step in which the node would go on after a long wait. That is its own step if it would stay.

        Byzantine members may name a step in which they then do nothing. So after a skip in vain, and in circles, the
        node goes to a fixed `meeting_step`. The honest nodes soon meet there, whatever the others name.
        """
        progress, plan, step = self.progress, self.progress.plan, self.progress.position.step
        if progress.any_peer_has_left and progress.lag > 1:
            later = progress.frontier
        elif plan.circle is None:
            members, me = progress.party.committee, progress.party.me
            later = next_step_with_quorum(members, me, step, progress.latest_steps, progress.retained_since)
            if self.in_vain and self.unconfirmed_before(later):
                later = meeting_step(later, plan.steps)
        elif (later := self._later_circle) == step and progress.any_peer_has_left:
            later = meeting_step(step + 1, plan.steps)
        return max(step, min(later, plan.last_pass, progress.end.step - 1))

    def unconfirmed_before(self, target: int) -> int:
        """Returns how many of the steps before `target` no honest member is known to have left."""
        return max(0, target - max(self.progress.frontier, self._later_circle))

    def give_up_waiting(self) -> int:
        """Counts a skip to `target`, and returns that step. The caller must jump there."""
        target = self.target
        if unconfirmed := self.unconfirmed_before(target):
            self.unconfirmed += unconfirmed
            self._resync.accept(target)  # No honest peer is known to have a model of that step.
        if target > self.progress.position.step:
            self.in_vain += 1
        return target

    def count_jump(self, step: int) -> None:
        """Counts the steps that the node is about to leave out by a jump to `step`."""
        self.steps += min(step - self.progress.position.step, max(1, reserved_steps_max(self.progress.plan.steps)))

    @property
    def _later_circle(self) -> int:
        """Returns the first step of a later circle that an honest neighbour has reached, or else the node's step."""
        progress = self.progress
        if progress.plan.circle is None:
            return progress.position.step
        return next_step_with_circle(progress.plan, progress.position.step, progress.exchanging, progress.latest_steps)


class SkipTimer:
    """Measures how long a node's steps take, and derives its wait before a skip. The caller passes the time."""

    def __init__(self, skips: Skips) -> None:
        self._skips = skips
        self._progress = skips.progress
        self._durations: deque[float] = deque(maxlen=_PACE_STEPS)
        self._step: int | None = None
        self._began_at = 0.0
        self._skipped_before = 0

    def note(self, now: float) -> None:
        """Records the duration of a step that has just ended, unless a jump ended it. Call it after each batch."""
        if self._step == self._progress.position.step:
            return
        if self._step is not None and self._skipped_before == self._skips.steps:
            self._durations.append(now - self._began_at)
        self._step, self._began_at, self._skipped_before = self._progress.position.step, now, self._skips.steps

    def wait_s(self, stalled_s: float, available: Collection[PeerId]) -> float:
        """Returns the seconds without progress after which the node skips to `Skips.target`, by this module's rules.

        Args:
            stalled_s: The shortest wait.
            available: The peers that are connected, and may still propose in the node's step.
        """
        skips, progress = self._skips, self._progress
        step_s = median(self._durations) if self._durations else 0.0
        doubt_s = max(DOUBT_S, DOUBT_STEPS * step_s)
        claimed = skips.unconfirmed_before(skips.target)
        seconds = max(stalled_s, 2 * max(1, claimed) * step_s)
        if progress.position.step == 0 or min(self._durations, default=0.0) > SLOW_STEP_S:
            seconds = max(seconds, claimed * doubt_s)
        excess = claimed + min(skips.steps - skipped_steps_max(progress.plan.steps), skips.unconfirmed)
        if claimed and excess > 0:
            seconds = max(seconds, doubt_s * 2.0 ** min(excess - 1, _DOUBLINGS_MAX))
        if self._quorum_is_active(available):
            seconds = max(ACTIVE_FACTOR * seconds, 0.0 if self._durations else DOUBT_S)
        return seconds

    def _quorum_is_active(self, available: Collection[PeerId]) -> bool:
        """Returns whether the node makes a quorum with those of these peers that are at most one step behind.

        In circles all of them count, because their messages of the step before went to other neighbours.
        """
        progress, step = self._progress, self._progress.position.step
        active = [peer for peer in available if progress.plan.circle or progress.latest_steps[peer] >= step - 1]
        return 1 + len(active) >= progress.exchanging(step).gather_quorum
