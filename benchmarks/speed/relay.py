"""What a relay costs: its throughput beside socat's, its memory, and the time of a round through it.

The forwarder is a process of its own. Its throughput is the bytes of one stream divided by its processor time, since
sender and receiver share the machine with it.
"""

import asyncio
import json
import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer
import uvloop

from benchmarks.app import AsJson, BenchFailed, Quick, Steps, app, processor_seconds, report, run_p2pnode, tracked
from benchmarks.support import memory
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import CONNECTIONS_MAX, RelayUrl
from p2pnode.config.settings import split_address
from p2pnode.errors import ConfigError
from p2pnode.network.relay.client import call, listen_at
from p2pnode.network.relay.service import allow_descriptors
from p2pnode.testbed.testnet.provider import free_ports

BYTES, QUICK_BYTES = 2 * 10**9, 10**8
IDLE, QUICK_CONNECTIONS = 1000, 9
_PIECE = bytes(2**18)
_PATIENCE_S = 30.0
_SOCAT_BUFFERS = (8192, 2**17)
"""Its default, and the size of the relay's messages."""

_TASK = f"{Path(__file__).parents[1] / 'support' / 'wide_task.py'}:task"

Pair = tuple[socket.socket, socket.socket]


@dataclass(frozen=True, slots=True)
class Row:
    """One forwarder.

    Args:
        gbit_per_core_second: 10⁹ bits for each second of the forwarder's processor time.
        gbit_per_second: by the clock, with sender and receiver on the same machine.
        peak_mib: after that stream.
        idle_peak_mib: after `IDLE` connections that send nothing.
        full_peak_mib: with all its connections in streams that send in both directions, and read nothing.
    """

    forwarder: str
    gbit_per_core_second: float
    ratio_to_socat: float
    gbit_per_second: float
    peak_mib: float
    idle_peak_mib: float | None = None
    full_peak_mib: float | None = None


@dataclass(frozen=True, slots=True)
class RoundRow:
    """`seconds` is the mean of a round, `megabytes` what a node sends in it."""

    links: str
    seconds: float
    ratio_to_direct: float
    megabytes: float


@app.command()
def relay(quick: Quick = False, as_json: AsJson = False) -> None:
    """Send one stream through `p2pnode relay` and through socat, and fill the relay. Needs Linux and socat."""
    if shutil.which("socat") is None:
        raise ConfigError("socat is not installed. Remedy: install it")
    nbytes, connections = (QUICK_BYTES, QUICK_CONNECTIONS) if quick else (BYTES, CONNECTIONS_MAX)
    allow_descriptors(4 * connections + IDLE)
    report(uvloop.run(_forwarders(nbytes, connections)), as_json, "One stream on loopback, without TLS")


async def _forwarders(nbytes: int, connections: int) -> list[Row]:
    rows: list[Row] = []

    def row(name: str, rates: tuple[float, float], *peaks: int) -> Row:
        socat = rows[0].gbit_per_core_second if rows else rates[0]
        return Row(name, rates[0], rates[0] / socat, rates[1], *(peak / 2**20 for peak in peaks))

    for size in _SOCAT_BUFFERS:
        async with _socat(size) as (pid, pair):
            rows.append(row(f"socat -b {size}", await _rates(pid, pair, nbytes), memory.peak_of(pid)))
    with _relay(connections) as (pid, url), ExitStack() as opened:
        key, answered = NodeKey.generate(), asyncio.Queue[socket.socket]()
        registered = asyncio.Event()
        listening = listen_at(url, key, lambda end, _: answered.put_nowait(end), report=lambda _: registered.set())
        opened.callback(asyncio.create_task(listening).cancel)
        await registered.wait()

        async def stream() -> Pair:
            near = opened.enter_context(await call(url, key, key.public_key, b"", _PATIENCE_S))
            return near, opened.enter_context(await answered.get())

        pairs = [await stream()]
        rates, peaks = await _rates(pid, pairs[0], nbytes), [memory.peak_of(pid)]
        for _ in range(IDLE):
            opened.enter_context(socket.create_connection(split_address(url.address)))
        pairs += [await stream() for _ in range((connections - 3) // 2)]
        peaks.append(memory.peak_of(pid))
        await asyncio.gather(*(_fill(end) for pair in pairs for end in pair))
        return [*rows, row("p2pnode relay", rates, *peaks, memory.peak_of(pid))]


@asynccontextmanager
async def _socat(size: int) -> AsyncIterator[tuple[int, Pair]]:
    """It dials both ends, and then copies as it does between any two sockets."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(_PATIENCE_S)
        end = f"TCP:127.0.0.1:{server.getsockname()[1]}"
        with _process("socat", "-b", str(size), end, end) as process, server.accept()[0] as a, server.accept()[0] as b:
            a.setblocking(False)
            b.setblocking(False)
            yield process.pid, (a, b)


@contextmanager
def _relay(connections: int) -> Iterator[tuple[int, RelayUrl]]:
    options = "--listen", f"127.0.0.1:{free_ports(1)[0]}", "--connections", str(connections)
    with (
        TemporaryDirectory() as folder,
        _process(sys.executable, "-m", "p2pnode", "relay", folder, *options) as process,
    ):
        if process.stdout is None or not (line := process.stdout.readline()):
            raise BenchFailed("the relay did not start; its error is above")
        yield process.pid, RelayUrl.parse(line.strip())


@contextmanager
def _process(*command: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


async def _rates(pid: int, pair: Pair, nbytes: int) -> tuple[float, float]:
    """Gbit for each second of the process' processor time, and of the clock."""
    loop, pieces = asyncio.get_running_loop(), nbytes // len(_PIECE)

    async def send() -> None:
        for _ in range(pieces):
            await loop.sock_sendall(pair[0], _PIECE)

    async def receive() -> None:
        left, buffer = pieces * len(_PIECE), bytearray(_PIECE)
        while left:
            if not (count := await loop.sock_recv_into(pair[1], buffer)):
                raise BenchFailed("the forwarder closed the stream")
            left -= count

    used, began = processor_seconds(pid), time.perf_counter()
    await asyncio.gather(send(), receive())
    gigabits = 8e-9 * pieces * len(_PIECE)
    return gigabits / (processor_seconds(pid) - used), gigabits / (time.perf_counter() - began)


async def _fill(end: socket.socket) -> None:
    """Send until nothing has been taken for a second."""
    taken_at = time.monotonic()
    while time.monotonic() < taken_at + 1:
        try:
            end.send(_PIECE)
            taken_at = time.monotonic()
            await asyncio.sleep(0)
        except BlockingIOError:
            await asyncio.sleep(0.05)


@app.command("relayed-rounds")
def relayed_rounds(
    steps: Steps = None,
    link_mbit: Annotated[float, typer.Option(min=0.1, help="Bandwidth of each site's link.")] = 100.0,
    as_json: AsJson = False,
) -> None:
    """Time rounds of consensus with four sites and 10 million parameters: direct, and through a relay. Needs root."""
    rows: list[RoundRow] = []
    for links in tracked(("direct", "relay")):
        seconds, megabytes = _round(steps or 12, link_mbit, relayed=links == "relay")
        rows.append(RoundRow(links, seconds, seconds / (rows[0].seconds if rows else seconds), megabytes))
    report(
        rows, as_json, f"Rounds after the first, at {link_mbit:g} Mbit/s for each site; the relay's link is unlimited"
    )


def _round(steps: int, link_mbit: float, *, relayed: bool) -> tuple[float, float]:
    options = (
        f"--recipe consensus --nodes 4 --byzantine 0 --f 1 --steps {steps} --local-steps 1 --local-batch 16 "
        f"--patience 60 --evaluations 1 --engine netns --link-mbit {link_mbit} --json" + " --relay" * relayed
    )
    with TemporaryDirectory() as folder:
        run_p2pnode("testnet", "--task", _TASK, "--out", folder, *options.split())
        results = [json.loads(path.read_text()) for path in Path(folder).glob("*/result.json")]
    if any(set(result["aggregated"].values()) != {steps} for result in results):
        raise BenchFailed("a round lacked an update, so the runs did unequal work")
    seconds = statistics.mean(result["last_step_at"] - result["first_step_at"] for result in results) / (steps - 1)
    return seconds, statistics.mean(result["bytes_sent"] for result in results) / steps / 1e6
