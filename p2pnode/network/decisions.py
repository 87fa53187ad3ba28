"""Asks members how a network went on, by `GET /v1/changes/NETWORK`."""

import ssl

from p2pnode.network.request import NO_ANSWER, get

_TIMEOUT_S = 10.0


async def fetch_decision(address: str, tls: ssl.SSLContext, network: bytes) -> bytes | None:
    """The encoded decision that ended a network, from the member at this address. The caller must verify it.

    Returns:
        None if the member knows none, does not answer, or does not know this node.
    """
    try:
        return (await get(address, tls, f"/v1/changes/{network.hex()}", _TIMEOUT_S)).body
    except NO_ANSWER:
        return None


async def fetch_vouch(address: str, certificate: bytes, tls: ssl.SSLContext, network: bytes) -> bytes | None:
    """The encoded vouch with which a member left a network. It is not signed, so only that member may answer."""
    try:
        answer = await get(address, tls, f"/v1/changes/{network.hex()}/vouch", _TIMEOUT_S)
    except NO_ANSWER:
        return None
    return answer.body if answer.certificate == certificate else None
