"""The far end of a measured link: the two channels of a real one, and a bare connection with the same bytes.

`python -m benchmarks.support.link_endpoints PORTS [HOME]` connects to the ports, given as JSON, under TLS with the key
of the home if there is one. It follows commands on the control channel until that is closed.
"""

import asyncio
import json
import ssl
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import uvloop

from p2pnode.arrays.vectors import Vector, WireVector, digest_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.network.channels import ControlChannel, VectorChannel
from p2pnode.network.rate_limits import PeerRateLimiter, RateLimits
from p2pnode.network.tls import client_context
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission

HOST = "127.0.0.1"
PREPARE, LINK, BARE, PING = b"prepare", b"link", b"bare", b"ping"
"""Commands: make a vector of so many bytes, send it over the link or the bare connection, and answer."""

_BACKLOG_BYTES_MAX = 2**30
_UNLIMITED = RateLimits(1e9, 1e12, 1e9)
_CHUNK_BYTES = 256 * 1024
_WRITE_BUFFER_BYTES_MAX = 1024 * 1024
"""The size that made the bare connection fastest, with TLS and without."""


class BareReceiver(asyncio.BufferedProtocol):
    """Reads bytes into one buffer, calls back when it is full, and starts again."""

    def __init__(self, on_full: Callable[[], None]) -> None:
        self.buffer = memoryview(bytearray(1))
        self._filled = 0
        self._on_full = on_full

    def get_buffer(self, sizehint: int) -> memoryview:
        return self.buffer[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        if self._filled == len(self.buffer):
            self._filled = 0
            self._on_full()


class LinkEnd:
    """Both channels of a link without rate limits; accepts every vector."""

    def __init__(self) -> None:
        self.control = ControlChannel(self, PeerRateLimiter(_UNLIMITED), _BACKLOG_BYTES_MAX)
        limiter = PeerRateLimiter(_UNLIMITED)
        self.bulk = VectorChannel(self, limiter, _BACKLOG_BYTES_MAX, PartialTransfers(), PeerId(0))

    def message(self, data: bytes) -> None: ...

    def vector(self, digest: Digest, vector: WireVector) -> None: ...

    def lost(self, reason: BaseException | None) -> None: ...

    def admit_vector(self, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        return Admission.TAKE

    def retransmission_needed(self, digest: Digest) -> None:
        raise AssertionError("both ends send vectors whole")


class FarEnd(LinkEnd):
    """Sends the vectors that the near end requests."""

    def __init__(self) -> None:
        super().__init__()
        self._vector: Vector = np.empty(0, np.float32)
        self._digest = digest_of(self._vector)

    def message(self, data: bytes) -> None:
        command, _, size = data.partition(b" ")
        if command == LINK:
            self.bulk.send(Slot(0), self._digest, self._vector)
        elif command == BARE:
            self._sending = asyncio.create_task(self._send_bare())
        else:
            if command == PREPARE:
                self._vector = np.random.default_rng(0).standard_normal(int(size) // 4, np.float32)
                self._digest = digest_of(self._vector)
            self.control.send(PING)

    async def _send_bare(self) -> None:
        data = self._vector.view(np.uint8).data
        for begin in range(0, len(data), _CHUNK_BYTES):
            self._bare.write(data[begin : begin + _CHUNK_BYTES])
            await self._bare.drain()

    async def run(self, ports: list[int], context: ssl.SSLContext | None) -> None:
        """Connect, and serve until the near end closes."""
        bare, bulk, control = ports
        _, self._bare = await asyncio.open_connection(HOST, bare, ssl=context)
        self._bare.transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES_MAX)
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: self.bulk, HOST, bulk, ssl=context)
        await loop.create_connection(lambda: self.control, HOST, control, ssl=context)
        self.control.send(PING)
        await self.control.closed.wait()


def main() -> None:
    """Run the far end."""
    ports, *home_path = sys.argv[1:]
    context = None
    if home_path:
        home = Home(Path(home_path[0]))
        context = client_context(home, Genesis.load(home.genesis))

    async def run() -> None:
        await FarEnd().run(json.loads(ports), context)

    uvloop.run(run())


if __name__ == "__main__":
    main()
