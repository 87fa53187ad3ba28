"""Finds links whose other end vanished without closing them.

Heartbeats find a frozen peer, and one that vanished behind a proxy. TCP keepalive covers peers whose wire version has
no heartbeats, and keeps the idle vector channel known to routers. A wrong suspicion costs one reconnection: nobody is
blamed, and transfers resume at their last byte.
"""

import asyncio
import socket
from contextlib import suppress

HEARTBEAT_S = 5.0
"""Seconds between two heartbeats. The event loop sends them, so a long step does not delay them."""

SILENCE_S = 30.0
"""Seconds without a byte on either channel after which a link is dead."""

_KEEPALIVE = {"TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4}
"""TCP_KEEPALIVE is macOS' name of TCP_KEEPIDLE."""


class Pulse:
    """The heartbeat timers of one link.

    They count the ticks of the event loop, not the clock: a node that was suspended must not suspect all its peers.
    """

    def __init__(self) -> None:
        self._received = 0
        self._silent_s = self._since_beat_s = 0.0

    def tick(self, seconds: float, received: int, *, reading: bool) -> bool:
        """Let time pass, and return whether a heartbeat is due.

        Args:
            received: bytes of both channels so far. Any byte counts, as a vector may delay heartbeats on a slow link.
            reading: whether the node reads the peer's messages. Under back-pressure, silence means nothing.
        """
        self._silent_s = self._silent_s + seconds if reading and received == self._received else 0.0
        self._received = received
        self._since_beat_s += seconds
        if due := self._since_beat_s >= HEARTBEAT_S:
            self._since_beat_s = 0.0
        return due

    @property
    def silent(self) -> bool:
        return self._silent_s >= SILENCE_S


def set_socket_options(transport: asyncio.Transport) -> None:
    """Turn keepalive on, and Nagle's algorithm off: asyncio leaves it on for connections that the listener accepts."""
    connection = transport.get_extra_info("socket")
    if connection is None or connection.fileno() < 0 or connection.family == socket.AF_UNIX:
        return
    with suppress(OSError):  # the peer has reset the connection
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
