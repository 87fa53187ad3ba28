"""This module detects links through a relay that lag or stall, even if the relay still passes heartbeats.

TCP sees only the connection to the relay. So both ends of a relayed link send a small message, a **beat**, on the
vector channel whenever that is idle. TLS keeps a channel's bytes in order, so no beat arrives before the vectors that
were sent before it. A beat states when it was sent, and how many bytes the control channel had carried by then. So a
relay can neither hold back a channel nor let it fall behind unnoticed. A wrong suspicion costs one reconnection, and no
peer is blamed.

The module reads no clock: the caller passes the time.
"""

from dataclasses import dataclass

STALL_S = 10.0
"""A channel of a relayed link may lag by at most this many seconds before the link counts as stalled."""

PROGRESS_BYTES = 64 * 1024
"""A channel that receives at least this many bytes within `STALL_S` seconds counts as slow, but not as stalled."""


@dataclass(slots=True)
class _Flow:
    """A flow tracks when one channel of a relayed link last made progress.

    Args:
        current_at: the last time at which the channel was known to be up to date or to make progress, in seconds.
        mark: the bytes that the channel had received when its progress was last noted.
    """

    current_at: float = 0.0
    mark: int = 0

    def note(self, now: float, received: int, *, excused: bool) -> None:
        """Count the channel as up to date now, if it is `excused` or has received another `PROGRESS_BYTES` bytes."""
        if excused or received - self.mark >= PROGRESS_BYTES:
            self.current_at, self.mark = now, received


class StallWatch:
    """A StallWatch detects whether a relay delays or holds back the control or vector channel of one link.

    All times are in seconds since the link came up.
    """

    def __init__(self) -> None:
        self._control, self._vectors = _Flow(), _Flow()
        self._announced = self._awaited = 0
        self._lagged = False

    def beat(self, now: float, sent_at: float, control_bytes: int) -> None:
        """Record the peer's beat, which shows that all vectors that the peer sent before `sent_at` have arrived.

        `control_bytes` is the number of bytes that the peer had sent on the control channel by then.
        """
        self._vectors.current_at = max(self._vectors.current_at, min(sent_at, now))
        self._announced = control_bytes

    def stalled(self, now: float, control: tuple[int, bool], vectors: tuple[int, bool]) -> bool:
        """Return whether the link is stalled: a channel lags by more than `STALL_S` seconds, at this call and the last.

        Two calls are needed so that a node that was suspended can first read the bytes that wait for it.

        Args:
            control: the bytes received on the control channel so far, and whether the node reads this channel at
                present.
            vectors: the same two values for the vector channel.
        """
        if caught_up := control[0] >= self._awaited:
            self._awaited = self._announced
        self._control.note(now, control[0], excused=caught_up or not control[1])
        self._vectors.note(now, vectors[0], excused=not vectors[1])
        lagged, self._lagged = self._lagged, now - min(self._control.current_at, self._vectors.current_at) > STALL_S
        return lagged and self._lagged
