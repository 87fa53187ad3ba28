"""Asks members how a network went on, by `GET /v1/changes/NETWORK`, and which changes they approve."""

import asyncio
import ssl
from collections.abc import Callable

from p2pnode.errors import LinkError
from p2pnode.network.relay.connect import Route
from p2pnode.network.relay.failures import Unreachable
from p2pnode.network.request import certificate_of, get

_TIMEOUT_S = 10.0


async def fetch_decision(route: Route, tls: ssl.SSLContext, network: bytes) -> bytes | None:
    """The encoded decision that ended a network, from the member of this route. The caller must verify it.

    Returns:
        None if the member knows none, does not answer, or does not know this node.
    """
    return await _fetch(route, tls, f"/v1/changes/{network.hex()}")


async def fetch_approved(route: Route, tls: ssl.SSLContext, prefix: str) -> bytes | None:
    """The encoded change that the member's owner approves, and whose hash begins so. The caller must check both."""
    return await _fetch(route, tls, f"/v1/approved/{prefix}")


async def fetch_vouch(route: Route, certificate: bytes, tls: ssl.SSLContext, network: bytes) -> bytes | None:
    """The encoded vouch with which a member left a network. It is not signed, so only that member may answer."""
    return await fetch_from(route, certificate, tls, f"/v1/changes/{network.hex()}/vouch")


async def fetch_from(route: Route, certificate: bytes, tls: ssl.SSLContext, path: str) -> bytes | None:
    """The body that the member with this certificate returns for a path; None if it returns none."""

    def check(transport: asyncio.Transport) -> None:
        if certificate_of(transport) != certificate:
            raise LinkError("another member answers")

    return await _fetch(route, tls, path, check)


async def _fetch(
    route: Route, tls: ssl.SSLContext, path: str, check: Callable[[asyncio.Transport], None] | None = None
) -> bytes | None:
    try:
        return (await get(route, tls, path, _TIMEOUT_S, check)).body
    except Unreachable:
        return None
