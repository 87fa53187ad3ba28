"""Tells a relay's connections from others at the same port, by their first bytes, and leaves those to be read."""

import asyncio
import socket

from p2pnode.network.relay.outbound import ALPN

_GET = b"GET "
_TLS_HANDSHAKE = b"\x16"
_RECORD_HEAD_BYTES, _RECORD_BYTES_MAX = 5, 2**14
_OFFER = bytes([len(ALPN)]) + ALPN.encode()

_INCOMPLETE_S = 0.05
"""Pause before another look at incomplete bytes. They stay unread, so the socket stays readable."""


def is_for_relay(first: bytes) -> bool | None:
    """Whether these first bytes are an HTTP request, or a TLS hello that offers HTTP; None if more must come."""
    if not first.startswith(_TLS_HANDSHAKE):
        return None if len(first) < len(_GET) and _GET.startswith(first) else first.startswith(_GET)
    length = min(int.from_bytes(first[3:_RECORD_HEAD_BYTES]), _RECORD_BYTES_MAX)
    return None if len(first) < _RECORD_HEAD_BYTES + length else _OFFER in first[: _RECORD_HEAD_BYTES + length]


async def comes_for_relay(connection: socket.socket) -> bool:
    """Wait until `is_for_relay` decides. The caller must limit the time.

    Raises:
        OSError: if the connection ends before.
    """
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connection)
    while first := connection.recv(_RECORD_HEAD_BYTES + _RECORD_BYTES_MAX, socket.MSG_PEEK):
        if (verdict := is_for_relay(first)) is not None:
            return verdict
        await asyncio.sleep(_INCOMPLETE_S)
    raise ConnectionResetError
