"""Sends one request to a member, outside the links."""

import asyncio
import re
import ssl
from dataclasses import dataclass

from p2pnode.config.settings import split_address
from p2pnode.network.addresses import try_addresses
from p2pnode.network.codec import MESSAGE_BYTES_MAX

NO_ANSWER = (OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError)

_FOUND = re.compile(rb"HTTP/1.1 200 .*\r\nContent-Length: ([0-9]{1,9})\r\n", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Answer:
    """An answer, and its sender's certificate, DER. `body` is None after an error, or if it exceeds a message."""

    head: bytes
    body: bytes | None
    certificate: bytes


async def get(address: str, tls: ssl.SSLContext, path: str, seconds: float) -> Answer:
    """The answer to `GET path`, within `seconds` for each IP address. Raises one of `NO_ANSWER` if there is none."""
    host, port = split_address(address)
    request = f"GET {path} HTTP/1.1\r\nHost: {address.rpartition(':')[0]}\r\nConnection: close\r\n\r\n"

    async def ask(ip: str) -> Answer:
        reader, writer = await asyncio.open_connection(ip, port, ssl=tls, server_hostname=host)
        try:
            writer.write(request.encode())
            certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            head = await reader.readuntil(b"\r\n\r\n")
            found = _FOUND.match(head)
            if found is None or int(found[1]) > MESSAGE_BYTES_MAX:
                return Answer(head, None, certificate)
            return Answer(head, await reader.readexactly(int(found[1])), certificate)
        finally:
            writer.transport.abort()

    return await try_addresses(address, seconds, ask)
