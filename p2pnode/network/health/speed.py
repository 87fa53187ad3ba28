"""Decides whether a link is faster than the compressor, from the long updates that it has sent.

On such a link, Zstandard costs both ends more CPU time than TLS needs for the bytes that it saves. The time of a
transfer cannot show that, since a busy processor looks like a slow link. So the kernel's delivery rate decides. That
rate ends at the first TCP proxy, so the transfer as a whole must also be quick. In doubt a link counts as slow.
"""

import asyncio
import socket
import struct
import sys
from contextlib import suppress

JUDGED_BYTES_MIN = 8 * 2**20
"""A shorter update is always compressed. The buffers on its way hide the link's rate."""

_DELIVERED_BYTES_PER_S = 5e9 / 8
"""About the rate at which a core compresses."""

_WRITTEN_BYTES_PER_S = 250e6 / 8
"""The least rate of a whole transfer, in uncompressed bytes. It limits the delay that a wrong decision causes."""

_DOUBT_MAX = 256

_DELIVERY_RATE = struct.Struct("160xQ")
"""Linux's struct tcp_info, up to tcpi_delivery_rate."""


def delivery_rate(transport: asyncio.Transport | None) -> int:
    """Bytes per second that TCP has lately delivered; 0 on a relayed link, and where the system does not report it."""
    connection = None if transport is None else transport.get_extra_info("socket")
    if connection is not None and sys.platform == "linux":
        with suppress(OSError, struct.error):
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _DELIVERY_RATE.size)
            return int(_DELIVERY_RATE.unpack(info)[0])
    return 0


class LinkSpeed:
    """Judges the transfers of one channel. It reads no clock: the caller passes the time, in seconds."""

    def __init__(self) -> None:
        self._streak, self._doubt = 0, 1
        """Fast transfers in a row, and how many make the link fast. Each wrong decision asks for four times as many."""
        self._began, self._nbytes, self._rate = 0.0, 0, 0

    def begin(self, nbytes: int, now: float) -> bool:
        """Begin the transfer of an update that would shrink. Returns whether to send it uncompressed."""
        self._began, self._nbytes, self._rate = now, nbytes if nbytes >= JUDGED_BYTES_MIN else 0, 0
        return bool(self._nbytes) and self._streak >= self._doubt

    def wrote(self, left: int, transport: asyncio.Transport | None, now: float) -> None:
        """Note a write, after which so many bytes of the vector are `left`."""
        if 2 * left >= self._nbytes:  # A shaped link lets the first bytes pass in a burst.
            return
        self._rate = max(self._rate, delivery_rate(transport))
        if left:
            return
        if self._rate >= _DELIVERED_BYTES_PER_S and self._nbytes >= _WRITTEN_BYTES_PER_S * (now - self._began):
            self._streak += 1
        else:
            if self._streak == self._doubt:  # The first uncompressed transfer has failed.
                self._doubt = min(4 * self._doubt, _DOUBT_MAX)
            self._streak = 0
        self._nbytes = 0
