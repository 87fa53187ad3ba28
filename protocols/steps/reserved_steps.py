"""Decides how far ahead a node reserves steps, so that none of its signatures waits for the disk.

A node must never sign two statements for one slot, so it would have to flush each signature before it sends it. Instead
it flushes a *reservation* of the next steps. After a power cut, it may have lost its signatures of these steps, and so
signs nothing new in them. `p2pnode.storage.signer` enforces that.
"""

from p2pnode.protocols.steps.meeting import reserved_steps_max

RESERVED_S = 2.0
"""The seconds that a reservation should cover. Most flushes take less, and a power cut silences the node as long."""


class ReservedSteps:
    """Remembers a node's last reservation, and sizes the next one by the pace of the steps since.

    Args:
        first_step: The step in which the node starts.
        last_pass: The first of the run's last steps, which every node must take. They are never reserved.
        now: The present time in seconds, on a clock that never goes back.
    """

    def __init__(self, first_step: int, last_pass: int, now: float) -> None:
        self._from, self._at = first_step, now
        self._last_pass = last_pass
        self._until = self._step = first_step
        self._entered = 0
        """The number of steps that the node has entered since the last reservation. Skipped steps do not count."""

    def next(self, step: int, now: float) -> int | None:
        """Returns the step up to which the node should now reserve, or None while half of its reservation is left.

        The returned step itself is not reserved. A node with slow steps reserves none, since a flush hardly slows it.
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
