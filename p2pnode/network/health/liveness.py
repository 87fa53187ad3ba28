"""This module detects links whose other end has vanished without closing them.

Heartbeats detect a frozen peer, and one that vanished behind a proxy. TCP keepalive keeps routers from forgetting the
idle vector channel. A wrong suspicion costs only one reconnection: no peer is blamed, and transfers resume at their
last byte.
"""

import asyncio
import socket
from contextlib import suppress

HEARTBEAT_S = 5.0
"""A node sends a heartbeat on each link at this interval, in seconds. The event loop sends it, so a long training step
does not delay it.
"""

SILENCE_S = 30.0
"""A link counts as dead after this many seconds in which neither of its two channels has received a byte. The count
begins anew while the node itself has stopped reading from the link.
"""

_KEEPALIVE = {"TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4}
"""These socket options make TCP probe a connection after 15 idle seconds, and drop it after 4 unanswered probes that
are 5 seconds apart. TCP_KEEPALIVE is macOS' name for TCP_KEEPIDLE.
"""


class Pulse:
    """A Pulse holds the two timers of one link: when to send the next heartbeat, and how long the peer has been silent.

    The timers count the ticks of the event loop, and do not read the clock. Otherwise a node that was suspended would
    take all its peers for dead.
    """

    def __init__(self) -> None:
        self._received = 0
        self._silent_s = self._since_beat_s = 0.0

    def tick(self, seconds: float, received: int, *, reading: bool) -> bool:
        """Advance the link's timers by `seconds`, and return whether the node should now send a heartbeat.

        Args:
            received: the bytes received on both channels so far. Any new byte shows that the peer lives, since a large
                vector may delay its heartbeats on a slow link.
            reading: whether the node reads the peer's messages at present. While it does not, because of back-pressure,
                the peer does not count as silent.
        """
        self._silent_s = self._silent_s + seconds if reading and received == self._received else 0.0
        self._received = received
        self._since_beat_s += seconds
        if due := self._since_beat_s >= HEARTBEAT_S:
            self._since_beat_s = 0.0
        return due

    @property
    def silent(self) -> bool:
        """Return whether the peer has sent nothing for so long (`SILENCE_S`) that the link counts as dead."""
        return self._silent_s >= SILENCE_S


def set_socket_options(transport: asyncio.Transport) -> None:
    """Turn TCP keepalive on and Nagle's algorithm off for this connection.

    asyncio leaves Nagle's algorithm on for the connections that the listener accepts.
    """
    connection = transport.get_extra_info("socket")
    if connection is None or connection.fileno() < 0 or connection.family == socket.AF_UNIX:
        return
    # Setting an option fails if the peer has reset the connection already.
    with suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
