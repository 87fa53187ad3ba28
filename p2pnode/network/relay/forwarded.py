"""Finds a caller's address behind reverse proxies, so that `seats` can tell callers apart. Pure.

Each proxy appends the address that it sees to `X-Forwarded-For`. A caller can write anything before that. So the header
is read from its end, and only as far as trusted proxies wrote it.
"""

from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

HEADER = "X-Forwarded-For"

type Network = IPv4Network | IPv6Network


def caller_behind(host: str, headers: Iterable[str], proxies: Sequence[Network]) -> str:
    """The IP address of the caller of a connection from `host`. A proxy that names no valid one is the caller itself.

    Args:
        headers: the request's values of `HEADER`, in order.
    """
    hops = ",".join(headers).split(",")
    while hops and any(_address(host) in network for network in proxies):
        try:
            host = str(_address(hops.pop().strip()))
        except ValueError:
            break
    return host


def _address(text: str) -> IPv4Address | IPv6Address:
    """A socket for both families shows IPv4 addresses as IPv6."""
    address = ip_address(text)
    return address.ipv4_mapped or address if isinstance(address, IPv6Address) else address
