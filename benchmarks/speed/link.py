"""The time of a vector over a link between two processes, compared with a bare connection that carries the same bytes.

Both take turns, and the median of each counts. The bare connection reads into existing memory. The link allocates the
vector's memory, hashes it and checks the digest. Between the turns, small messages cross the control channel, first
alone and then during a vector.
"""

import asyncio
import json
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.app import AsJson, BenchFailed, Quick, app, report, running, tracked
from benchmarks.support.link_endpoints import BARE, HOST, LINK, PING, PREPARE, BareReceiver, LinkEnd
from benchmarks.support.memory import forget_peak, peak
from p2pnode.arrays.vectors import WireVector
from p2pnode.protocols.header import Digest
from p2pnode.testbed.planning.calibration import tls_contexts

SIZES = (100 * 10**6, 400 * 10**6)
QUICK_SIZES = (10**6, 4 * 10**6)
REPEATS, QUICK_REPEATS = 11, 2

PINGS = 100
"""Round trips per repeat while the link is idle."""


@dataclass(frozen=True, slots=True)
class Row:
    """One vector size, with mutual TLS 1.3 or without.

    Args:
        bytes: of the vector.
        seconds: from the request until the vector is complete and its digest checked.
        ratio_to_bare: the time of the bare connection, divided by `seconds`.
        extra_memory_mib: peak memory of the receiver besides the vector; None without Linux.
        control_p50_idle_ms, control_p99_idle_ms: round trip of a small message on an idle link.
        control_p50_bulk_ms, control_p99_bulk_ms: the same during a vector.
    """

    bytes: int
    tls: bool
    seconds: float
    ratio_to_bare: float
    extra_memory_mib: float | None
    control_p50_idle_ms: float
    control_p99_idle_ms: float
    control_p50_bulk_ms: float
    control_p99_bulk_ms: float


@app.command()
def link(quick: Quick = False, as_json: AsJson = False) -> None:
    """Time a vector over a link and over a bare connection, and small messages during the vector."""
    rows = uvloop.run(measure(QUICK_SIZES if quick else SIZES, QUICK_REPEATS if quick else REPEATS))
    report(rows, as_json, "Medians of interleaved repeats, between two processes")


async def measure(sizes: Sequence[int], repeats: int) -> list[Row]:
    """The rows of all sizes, with TLS and without."""
    rows = []
    for tls in (True, False):
        async with _connected(tls) as near:
            rows += [await _measure_size(near, size, tls, repeats) for size in sizes]
    return rows


class NearEnd(LinkEnd):
    """Requests vectors and answers from the far end."""

    def __init__(self) -> None:
        super().__init__()
        self.bare = BareReceiver(lambda: self._vector.set_result(None))
        self._new_future = asyncio.get_running_loop().create_future
        self.answer: asyncio.Future[None] = self._new_future()
        """Done at the next message of the far end, which sends the first when it is connected."""
        self._vector: asyncio.Future[None] = self._new_future()

    def ask(self, command: bytes) -> asyncio.Future[None]:
        """Send a command that the far end answers."""
        self.answer = self._new_future()
        self.control.send(command)
        return self.answer

    def request(self, connection: bytes) -> asyncio.Future[None]:
        """Request the vector over the link or the bare connection."""
        self._vector = self._new_future()
        self.control.send(connection)
        return self._vector

    def message(self, data: bytes) -> None:
        self.answer.set_result(None)

    def vector(self, digest: Digest, vector: WireVector) -> None:
        self._vector.set_result(None)

    def lost(self, reason: BaseException | None) -> None:
        for future in (self.answer, self._vector):
            if not future.done():
                future.set_exception(reason or ConnectionResetError("the far end closed the link"))
                future.exception()  # no warning if nobody awaits it


@asynccontextmanager
async def _connected(tls: bool) -> AsyncIterator[NearEnd]:
    """The near end, connected to a far end in another process."""
    near, context, home = NearEnd(), None, []
    with tempfile.TemporaryDirectory() as folder:
        if tls:
            context, _ = tls_contexts(Path(folder))
            home = [f"{folder}/near"]  # the far end connects as the client
        servers = [
            await asyncio.get_running_loop().create_server(lambda end=protocol: end, HOST, 0, ssl=context)
            for protocol in (near.bare, near.bulk, near.control)
        ]
        ports = json.dumps([server.sockets[0].getsockname()[1] for server in servers])
        async with running("benchmarks.support.link_endpoints", ports, *home) as (output, _):
            ended = asyncio.create_task(output.read())
            first: set[asyncio.Future[Any]] = {near.answer, ended}
            await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
            if not near.answer.done():
                raise BenchFailed("the far end failed before it was connected. Its error output is above.")
            yield near
            near.control.close()
            await ended
        for server in servers:
            server.close()


async def _measure_size(near: NearEnd, size: int, tls: bool, repeats: int) -> Row:
    near.bare.buffer = memoryview(bytearray(size))
    await near.ask(b"%s %d" % (PREPARE, size))
    link, bare, extra, idle, bulk = [], [], [], [], []
    for _ in tracked(range(repeats), lambda _: f"{size:,} bytes, {'TLS' if tls else 'no TLS'}"):
        bare.append(await _seconds(near.request, BARE))
        before = forget_peak()
        link.append(await _seconds(near.request, LINK))
        if before is not None:
            extra.append(max(0, peak() - before - size) / 2**20)
        idle += [await _seconds(near.ask, PING) for _ in range(PINGS)]
        vector = near.request(LINK)
        while not vector.done():
            bulk.append(await _seconds(near.ask, PING))
        await vector
    seconds = statistics.median(link)
    ratio = statistics.median(bare) / seconds
    return Row(size, tls, seconds, ratio, max(extra, default=None), *_percentiles_ms(idle), *_percentiles_ms(bulk))


async def _seconds(act: Callable[[bytes], Awaitable[None]], command: bytes) -> float:
    began = time.perf_counter()
    await act(command)
    return time.perf_counter() - began


def _percentiles_ms(seconds: Sequence[float]) -> tuple[float, float]:
    """The median and the 99th percentile."""
    ordered = sorted(seconds)
    return 1e3 * ordered[len(ordered) // 2], 1e3 * ordered[len(ordered) * 99 // 100]
