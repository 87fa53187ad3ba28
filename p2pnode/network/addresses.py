"""Tries the IP addresses of a member's host name in turn."""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable

from p2pnode.config.settings import split_address

_ADDRESSES_MAX = 4
"""Addresses of each family that are tried. The member's owner decides how many its name has."""


async def try_addresses[Outcome](address: str, seconds: float, attempt: Callable[[str], Awaitable[Outcome]]) -> Outcome:
    """The outcome of `attempt` at the first IP address that answers.

    Each one gets `seconds` of its own, so that a silent IPv6 address does not hide a working IPv4 one.

    Raises:
        OSError: that of the last address, which may be a TimeoutError.
    """
    async with asyncio.timeout(seconds):
        *first, last = await _resolve(*split_address(address))
    for ip in first:
        try:
            async with asyncio.timeout(seconds):
                return await attempt(ip)
        except ssl.SSLError:  # a server answered, and its refusal is the better explanation
            raise
        except OSError:
            continue
    async with asyncio.timeout(seconds):
        return await attempt(last)


async def _resolve(host: str, port: int) -> list[str]:
    """The families take turns, as in RFC 8305."""
    if ":" in host:  # an IPv6 address, which would lose its zone
        return [host]
    families: dict[int, list[str]] = {}
    for family, *_, (ip, *_) in await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM):
        families.setdefault(family, []).append(str(ip))
    return [ips[turn] for turn in range(_ADDRESSES_MAX) for ips in families.values() if turn < len(ips)]
