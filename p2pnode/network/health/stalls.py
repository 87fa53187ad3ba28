"""Finds relayed links that lag or stall, also if the relay still passes heartbeats. Pure: the caller passes the time.

TCP sees only the relay, so both ends of a relayed link send a **beat** on the vector channel whenever it is idle. TLS
keeps a channel's bytes in order: no beat arrives before the vectors that were sent before it. A beat states when it was
sent, and how many bytes the control channel had carried by then. So a relay can hold back neither channel, nor let it
fall behind. A wrong suspicion costs one reconnection, and nobody is blamed.
"""

from dataclasses import dataclass

WIRE_VERSION = 5
"""The first that has beats."""

STALL_S = 10.0
"""Seconds by which a channel may lag."""

PROGRESS_BYTES = 64 * 1024
"""A channel that carries so much in `STALL_S` is slow, not stalled."""


@dataclass(slots=True)
class _Flow:
    """The last time at which a channel was known to be up to date, and its bytes at its last progress."""

    current_at: float = 0.0
    mark: int = 0

    def note(self, now: float, received: int, *, excused: bool) -> None:
        if excused or received - self.mark >= PROGRESS_BYTES:
            self.current_at, self.mark = now, received


class StallWatch:
    """Watches one link. Times are seconds since it came up."""

    def __init__(self) -> None:
        self._control, self._vectors = _Flow(), _Flow()
        self._announced = self._awaited = 0
        self._lagged = False

    def beat(self, now: float, sent_at: float, control_bytes: int) -> None:
        self._vectors.current_at = max(self._vectors.current_at, min(sent_at, now))
        self._announced = control_bytes

    def stalled(self, now: float, control: tuple[int, bool], vectors: tuple[int, bool]) -> bool:
        """Whether a channel lags, now and at the call before: a node that was suspended first reads what waits.

        Args:
            control, vectors: the bytes received so far, and whether the node reads the channel.
        """
        if caught_up := control[0] >= self._awaited:
            self._awaited = self._announced
        self._control.note(now, control[0], excused=caught_up or not control[1])
        self._vectors.note(now, vectors[0], excused=not vectors[1])
        lagged, self._lagged = self._lagged, now - min(self._control.current_at, self._vectors.current_at) > STALL_S
        return lagged and self._lagged
