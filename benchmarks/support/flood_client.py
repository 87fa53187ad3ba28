"""A Byzantine member that floods a real node over real TLS: attacks on its memory, processor and connections.

`python -m benchmarks.support.flood_client HOME VICTIM FLOOD` runs one flood in a process of the lowest priority. The
line `on` on standard input starts the flood, and repeats it when it ends. The line `off` stops it, and prints the bytes
sent. The first `on` prints an empty line once the flood has reached the victim. The process ends with its input.
"""

import asyncio
import os
import struct
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings import split_address
from p2pnode.config.site.home import Home
from p2pnode.network.codec import encode
from p2pnode.network.tls import client_context
from p2pnode.network.versions import WIRE_VERSIONS
from p2pnode.protocols.effects import Certificate, Evidence, Hello, Proposal
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.header import FLOAT32, Header, PeerId, SignedHeader, Slot
from p2pnode.training.tasks import registry

NICENESS = 19
ON, OFF = b"on\n", b"off\n"

_PAUSE_S = 0.01
"""Between two refused connections, and between the bytes of a slow writer."""

_STEPS = 10**6
"""Steps of the attacked networks. No run reaches them."""


class FloodConnection:
    """Raw connections to a member's node, with the key and certificate of another member.

    Attributes:
        bytes_sent: so far.
        channels: the open channels of the link by name, `control` and `bulk`.
    """

    def __init__(self, home: Home, genesis: Genesis, victim: int) -> None:
        self._address = split_address(str(genesis.members[victim].address))
        self._tls = client_context(home, genesis)
        self._pairs = 0
        self.bytes_sent = 0
        self.channels: dict[str, tuple[asyncio.StreamReader, asyncio.StreamWriter]] = {}

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """A connection after its TLS handshake."""
        return await asyncio.open_connection(*self._address, ssl=self._tls)

    async def open(self, *names: str) -> bool:
        """Open the named channels of a new link, by default both. Returns whether the victim accepted them."""
        self._pairs += 1
        self.channels = {}
        for name in names or ("control", "bulk"):
            try:
                reader, writer = await self.connect()
                writer.write(
                    f"GET /v1/link/{name}?pair={id(self):x}{self._pairs:x} HTTP/1.1\r\n{WIRE_VERSIONS.header}"
                    "Host: x\r\nConnection: Upgrade\r\nUpgrade: p2pnode-link\r\n\r\n".encode()
                )
                self.channels[name] = (reader, writer)
                if b" 101 " not in await reader.readuntil(b"\r\n\r\n"):
                    return False
            except OSError, asyncio.IncompleteReadError:
                return False
        return True

    async def send(self, channel: str, data: bytes) -> None:
        """Send bytes as fast as the victim reads them.

        Raises:
            ConnectionResetError: if the channel is closed. More bytes would cost the victim nothing.
        """
        await _write(self.channels[channel][1], data)
        self.bytes_sent += len(data)

    async def closed(self, channel: str) -> None:
        """Wait until the victim closes the channel."""
        with suppress(OSError):
            while await self.channels[channel][0].read(65536):
                pass

    def leave(self) -> None:
        """Abort all channels, and drop their unsent bytes."""
        for _, writer in self.channels.values():
            writer.transport.abort()


async def _write(writer: asyncio.StreamWriter, data: bytes) -> None:
    if writer.is_closing():
        raise ConnectionResetError
    writer.write(data)
    await writer.drain()
    await asyncio.sleep(0)  # a drain that need not wait does not notice a closed connection


class Attacker(FloodConnection):
    """Node 0, which opens the links to all others."""

    def __init__(self, home: Home, genesis: Genesis, victim: int) -> None:
        super().__init__(home, genesis, victim)
        self.home, self.genesis, self.victim = home, genesis, victim
        self.length = registry.find(genesis.training.task).parameters or 1
        self._sign = NodeKey.load(home.key).sign

    def header(self, step: int, value: int = 0, origin: int = 0) -> SignedHeader:
        """A header that names any origin, signed by the attacker."""
        digest = struct.pack(">Q24x", value)
        header = Header(self.genesis.network, PeerId(origin), Slot(step), FLOAT32, self.length, digest)
        return SignedHeader(header, self._sign(header.proposal().statement))

    async def again(self) -> None:
        """Replace the link by a new one. A banned attacker retries until its ban ends."""
        self.leave()
        while not await self.open():
            await asyncio.sleep(_PAUSE_S)


def framed(*messages: bytes) -> bytes:
    """Messages as the control channel carries them."""
    return b"".join(struct.pack(">I", len(message)) + message for message in messages)


async def tiny_frames(attacker: Attacker) -> None:
    """Send a million messages of seven bytes."""
    await attacker.again()
    for _ in range(1000):
        await attacker.send("control", framed(encode(Hello(0))) * 1000)


async def words_about_later_slots(attacker: Attacker) -> None:
    """Send proposals of later slots, which the victim must store or drop."""
    await attacker.again()
    proposals = [framed(encode(Proposal(attacker.header(step)))) for step in range(1000, 3000)]
    while True:
        for begin in range(0, len(proposals), 100):
            await attacker.send("control", b"".join(proposals[begin : begin + 100]))


async def certificates_of_a_larger_network(attacker: Attacker) -> None:
    """Send certificates of a thousand echoes to a network of five members."""
    await attacker.again()
    echoes = tuple((PeerId(member), bytes(64)) for member in range(1000))
    for step in range(_STEPS):
        await attacker.send("control", framed(encode(Certificate(attacker.header(2000 + step), echoes))))


async def proofs_that_prove_nothing(attacker: Attacker) -> None:
    """Send evidence whose two signatures are by the wrong member."""
    await attacker.again()
    for number in range(_STEPS):
        forged = Equivocation(attacker.header(0, number, origin=1), attacker.header(0, number + 1, origin=1))
        await attacker.send("control", framed(encode(Evidence(forged))) * 50)


async def deep_nesting(attacker: Attacker) -> None:
    """Send arrays and maps that nest a hundred thousand levels deep."""
    for opener in (b"\x91", b"\x81", b"\xdc\x00\x01", b"\xdd\x00\x00\x00\x01"):
        await attacker.again()
        await attacker.send("control", framed(opener * (100_000 // len(opener))))
        await attacker.closed("control")


async def declared_lengths(attacker: Attacker) -> None:
    """Declare huge lengths of a frame, of values in a message, and of a vector."""
    for channel, data in (
        ("control", b"\xff\xff\xff\xff"),
        ("control", framed(b"\xdd\xff\xff\xff\xff")),
        ("control", framed(b"\xc6\xff\xff\xff\xff")),
        ("bulk", struct.pack(">QBHQQ32s", 0, 0, 0, 2**62, 0, bytes(32))),
    ):
        await attacker.again()
        await attacker.send(channel, data + bytes(100_000))
        await attacker.closed(channel)


async def half_open_links(attacker: Attacker) -> None:
    """Open links with one channel only, then send endless HTTP requests."""
    halves = []
    try:
        for number in range(30):
            half = FloodConnection(attacker.home, attacker.genesis, attacker.victim)
            halves.append(half)
            channel = "control" if number % 2 else "bulk"
            await half.open(channel)
            with suppress(OSError, KeyError):  # a banned attacker has no channel
                await half.send(channel, bytes(50_000))
        for request in (b"GET /v1/link/control?pair=", b"GET / HTTP/1.1\r\nHost: x\r\nX: ", b"GET / HTTP/1.1\r\n\r\n"):
            with suppress(OSError):
                _, writer = await attacker.connect()
                for _ in range(2000):
                    await _write(writer, request * 100)
    finally:
        for half in halves:
            half.leave()
            attacker.bytes_sent += half.bytes_sent


async def slow_writers(attacker: Attacker) -> None:
    """Send the largest message byte by byte, and only the header of a vector."""
    await attacker.again()
    await attacker.send("control", struct.pack(">I", 128 * 1024))
    await attacker.send("bulk", struct.pack(">QBHQ", 0, 0, 0, 4 * attacker.length))
    for _ in range(_STEPS):
        await attacker.send("control", b"x")
        await asyncio.sleep(_PAUSE_S)


type Flood = Callable[[Attacker], Awaitable[None]]

FLOODS: dict[str, Flood] = {
    flood.__name__.replace("_", " "): flood
    for flood in (
        tiny_frames,
        words_about_later_slots,
        certificates_of_a_larger_network,
        proofs_that_prove_nothing,
        deep_nesting,
        declared_lengths,
        half_open_links,
        slow_writers,
    )
}
"""The floods by the names that `scripts/bench flood --flood` takes."""


async def _repeat(attacker: Attacker, flood: Flood) -> None:
    while True:
        with suppress(OSError, asyncio.IncompleteReadError):
            await flood(attacker)
        await asyncio.sleep(_PAUSE_S)


async def _serve(attacker: Attacker, flood: Flood) -> None:
    """Follow the commands on standard input."""
    loop, flooding, reached = asyncio.get_running_loop(), None, False
    while line := await loop.run_in_executor(None, sys.stdin.buffer.readline):
        if line == ON:
            flooding = asyncio.create_task(_repeat(attacker, flood))
            while not reached:
                await asyncio.sleep(_PAUSE_S)
                if reached := attacker.bytes_sent > 0:
                    print(flush=True)
        elif flooding is not None:
            flooding.cancel()
            await asyncio.gather(flooding, return_exceptions=True)
            attacker.leave()
            sys.stdout.write(f"{attacker.bytes_sent}\n")
            sys.stdout.flush()
            attacker.bytes_sent, flooding = 0, None


def main() -> None:
    """Flood with the key of a member's home."""
    os.nice(NICENESS)
    home, victim, name = Home(Path(sys.argv[1])), int(sys.argv[2]), sys.argv[3]
    attacker = Attacker(home, Genesis.load(home.genesis), victim)
    asyncio.run(_serve(attacker, FLOODS[name]))


if __name__ == "__main__":
    main()
