"""Decides how far ahead a node reserves steps, so that none of its signatures waits for the disk."""

from p2pnode.node.steps.meeting import reserved_steps_max

RESERVED_S = 2.0
"""Seconds of steps to reserve: longer than most flushes take. A node is silent as long after a power cut."""


class ReservedSteps:
    """The last reservation, and the pace of the steps since.

    Args:
        first_step: where the node starts.
        last_pass: the first of the last steps, which every node must take. They are never reserved.
        now: monotonic seconds.
    """

    def __init__(self, first_step: int, last_pass: int, now: float) -> None:
        self._from, self._at = first_step, now
        self._last_pass = last_pass
        self._until = self._step = first_step
        self._entered = 0
        """Steps that the node entered since the last reservation. Skipped steps say nothing about the pace."""

    def next(self, step: int, now: float) -> int | None:
        """The step before which all should be reserved now; None while half of the last reservation is left.

        Slow steps reserve nothing: beside them, a flush takes no time.
        """
        self._entered += step != self._step
        self._step = step
        if step == self._from or 2 * step < self._from + self._until:
            return None
        pace = (now - self._at) / self._entered
        self._from, self._at, self._entered = step, now, 0
        ahead = min(reserved_steps_max(self._last_pass), int(RESERVED_S / max(pace, 1e-9)))
        self._until = min(step + ahead, self._last_pass)
        return self._until
