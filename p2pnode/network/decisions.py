"""Asks members how a network went on, by `GET /v1/changes/NETWORK`, and which changes they approve."""

import asyncio
import ssl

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
    return await fetch_from(route, tls, f"/v1/changes/{network.hex()}")


async def fetch_approved(route: Route, tls: ssl.SSLContext, prefix: str) -> bytes | None:
    """The encoded change that the member's owner approves, and whose hash begins so. The caller must check both."""
    return await fetch_from(route, tls, f"/v1/approved/{prefix}")


async def fetch_from(route: Route, tls: ssl.SSLContext, path: str, certificate: bytes | None = None) -> bytes | None:
    """The body that a member returns for a path, or None. With a `certificate`, only its owner may answer."""

    def check(transport: asyncio.Transport) -> None:
        if certificate is not None and certificate_of(transport) != certificate:
            raise LinkError("another member answers")

    try:
        return (await get(route, tls, path, _TIMEOUT_S, check)).body
    except Unreachable:
        return None
