"""Sends one request to a member, outside the links."""

import asyncio
import re
import ssl
from collections.abc import Callable
from dataclasses import dataclass

from p2pnode.errors import LinkError
from p2pnode.network.codec import MESSAGE_BYTES_MAX
from p2pnode.network.relay.connect import Route, StreamEnd, connect, streams_of
from p2pnode.network.relay.failures import Failure, HungUp, Unreachable, Way, failure_of

_FOUND = re.compile(rb"HTTP/1.1 200 .*\r\nContent-Length: ([0-9]{1,9})\r\n", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Answer:
    """An answer, its sender's certificate in DER, and its way. `body` is None after an error, or above a message."""

    head: bytes
    body: bytes | None
    certificate: bytes
    way: Way


def certificate_of(transport: asyncio.Transport) -> bytes:
    """The certificate that the other end showed, DER."""
    certificate: bytes = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
    return certificate


async def get(
    route: Route,
    tls: ssl.SSLContext,
    path: str,
    seconds: float,
    check: Callable[[asyncio.Transport], None] | None = None,
) -> Answer:
    """The answer to `GET path`. `seconds` and `check` are as for `connect`.

    A way that shakes hands and then brings no answer is left out, and the others are tried again.

    Raises:
        Unreachable: if there is no answer.
    """
    ways = route.ways()
    failures: list[Failure] = []
    while ways:
        try:
            connection = await connect(route, StreamEnd, tls, check, seconds, ways)
        except Unreachable as error:
            failures += error.failures
            break
        (reader, writer), way = streams_of(connection), connection.way
        try:
            async with asyncio.timeout(seconds):
                certificate, host = certificate_of(connection.transport), way.address.rpartition(":")[0]
                writer.write(f"GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
                head = await reader.readuntil(b"\r\n\r\n")
                found = _FOUND.match(head)
                fits = found is not None and int(found[1]) <= MESSAGE_BYTES_MAX
                return Answer(
                    head, await reader.readexactly(int(found[1])) if found and fits else None, certificate, way
                )
        except asyncio.IncompleteReadError, ConnectionError:
            failures.append(failure_of(way, HungUp()))
        except OSError as error:
            failures.append(failure_of(way, error))
        except asyncio.LimitOverrunError:
            failures.append(failure_of(way, LinkError("the head of the peer's answer is too long")))
        finally:
            connection.transport.abort()
        ways = [other for other in ways if other != way]
    raise Unreachable(*failures)
