"""All members of a network but the measured one, emulated in one process.

`python -m benchmarks.support.emulated_peers FOLDER LENGTH LEAD` emulates every member of the network in `FOLDER` but
the last. Each emulated peer has the keys, TLS link and protocol state of a real node. Messages between emulated peers
stay in the process. The peers neither compute, nor check signatures, nor store vectors: each proposes another window of
one long array, so that all vectors differ and share their memory.

With signed echoes, a vector of one peer reaches the others when the measured node echoes it: equal links deliver it to
all at the same time. The peers propose in a slot once the measured node proposed in it, or `LEAD` slots earlier.
Without this limit, they would finish before the measured node starts.
"""

import asyncio
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import numpy as np
import uvloop

from benchmarks.app import READY
from p2pnode.arrays.vectors import Vector, digest_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.log import open_log
from p2pnode.network.codec import Have, Want, WireMessage
from p2pnode.network.mesh import Mesh
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.effects import (
    AcceptVector,
    Aggregate,
    Certificate,
    Echo,
    Evidence,
    FetchVector,
    HeaderEcho,
    Hello,
    Message,
    Proposal,
    ReportFault,
    Send,
    SendAll,
    SendVector,
)
from p2pnode.protocols.header import FLOAT32, Digest, PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps.effects import (
    Aggregated,
    ComputeUpdate,
    Connected,
    NodeEffect,
    Received,
    Started,
    UpdateReady,
    VectorReceived,
)
from p2pnode.protocols.steps.effects import StepEvent as Event
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.storage.vector_store import Admission
from p2pnode.testbed.attacks.forged_messages import UnrestrictedSigner

_RETAINED_STEPS = 3
_NO_DIGEST = bytes(32)
"""Digest of a result that no member proposes."""

_POLL_S = 0.01
"""Between two checks whether the measured node is up."""


class EmulatedPeers:
    """The emulated members and their shared vectors."""

    def __init__(self, folder: Path, length: int, lead: int) -> None:
        self.genesis = Genesis.load(folder / "genesis.json")
        self.length = self.genesis.resolved_recipe.slice_length(length)
        self.measured = PeerId(len(self.genesis.members) - 1)
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._measured_home = Home(folder / self.genesis.members[self.measured].name)
        self.lead = lead
        steps, recipe = self.genesis.training.steps, self.genesis.resolved_recipe
        [exchange] = recipe.exchanges  # of models, as in `trimmed`
        slots = (Slot(step, 0, sub_round) for step in range(steps) for sub_round in range(exchange.sub_rounds(step)))
        self.slots = {slot: number for number, slot in enumerate(slots)}
        count = len(self.slots) * self.measured
        self._array = np.random.default_rng(0).random(self.length + count, np.float32)
        self._digests = [digest_of(self._array[at : at + self.length]) for at in range(count)]
        self._offsets = {digest: at for at, digest in enumerate(self._digests)}
        self._echoes = BROADCASTS[exchange.broadcast].consistent
        self._delivered: set[Digest] = set()
        self._waiting: defaultdict[Digest, list[Peer]] = defaultdict(list)
        self.peers = [Peer(self, PeerId(me), folder) for me in range(self.measured)]

    def digest(self, peer: PeerId, slot: Slot) -> Digest:
        """Digest of a peer's proposal in a slot."""
        return self._digests[self.slots[slot] * self.measured + peer]

    def vector(self, digest: Digest) -> Vector:
        at = self._offsets[digest]
        return self._array[at : at + self.length]

    def request(self, peer: Peer, digest: Digest) -> None:
        """Deliver another emulated peer's vector as soon as the measured node has it."""
        if digest in self._delivered or not self._echoes:
            peer.schedule(VectorReceived(digest))
        else:
            self._waiting[digest].append(peer)

    def deliver(self, digest: Digest) -> None:
        """The measured node has this vector, and so have all peers."""
        self._delivered.add(digest)
        for peer in self._waiting.pop(digest, []):
            peer.schedule(VectorReceived(digest))

    def fail(self, error: BaseException) -> None:
        if not self._ended.done():
            self._ended.set_exception(error)

    def _end(self) -> None:
        asyncio.get_running_loop().remove_reader(sys.stdin)
        if not self._ended.done():
            self._ended.set_result(None)

    async def run(self) -> None:
        """Run until standard input ends. The measured node may finish before all peers are connected to it."""
        asyncio.get_running_loop().add_reader(sys.stdin, self._end)
        # Failed connections back off, so the first attempt waits for the measured node.
        while not (self._measured_home.admin.exists() or self._ended.done()):
            await asyncio.sleep(_POLL_S)
        for peer in self.peers:
            await peer.mesh.start()
            peer.schedule(Started())
        try:
            await self._ended
        finally:
            await asyncio.gather(*(peer.mesh.stop() for peer in self.peers))


class Peer:
    """One emulated peer: the protocol of a real node, and its link to the measured one."""

    def __init__(self, network: EmulatedPeers, me: PeerId, folder: Path) -> None:
        genesis = network.genesis
        home = Home(folder / genesis.members[me].name)
        signer = UnrestrictedSigner(NodeKey.load(home.key).sign)
        # No signature is checked: the processor is for the measured node.
        context = Context(me, genesis.committee, genesis.network, FLOAT32, network.length, signer, lambda *_: True)
        self._network = network
        self._me = me
        self._node = StepProtocol(context, genesis.resolved_recipe.step_plan(genesis.training.steps), _RETAINED_STEPS)
        self.mesh = Mesh(me, home, genesis, NodeConfig.load(home.config), self, open_log(home.log, home.path.name))
        self._greeted = False
        self._proposals_seen = 0
        self._received: set[Digest] = set()
        self._expected: set[Digest] = set()
        self._postponed: list[tuple[Slot, Event]] = []

    def schedule(self, event: Event) -> None:
        """Handle the event after all earlier events of all peers."""
        asyncio.get_running_loop().call_soon(self._handle, event)

    def _handle(self, event: Event) -> None:
        try:
            for effect in self._node.handle(event):
                self._perform(effect)
        except Exception as error:
            self._network.fail(error)
            raise

    def _perform(self, effect: NodeEffect) -> None:
        measured = self._network.measured
        match effect:
            case Send(to, message):
                self._greeted |= isinstance(message, Hello)
                if to == measured:
                    self.mesh.send(to, message)
                else:
                    self._network.peers[to].schedule(Received(self._me, message))
            case SendAll(message):
                self.mesh.broadcast(message)
                for peer in self._network.peers:
                    if peer is not self:
                        peer.schedule(Received(self._me, message))
            case SendVector(header, to):
                if to in (None, measured) and self._greeted:
                    self._stream(header.slot, header.digest)
            case AcceptVector(header) | FetchVector(header, _):
                if header.origin != measured:
                    self._network.request(self, header.digest)
                elif header.digest in self._received:
                    self.schedule(VectorReceived(header.digest))
                else:
                    self._expected.add(header.digest)
            case ComputeUpdate(step):
                self._propose(Slot(step), lambda digest: UpdateReady(step, digest))
            case Aggregate(gathered, into):
                self._propose(into, lambda digest: Aggregated(gathered.slot, digest))
            case ReportFault(peer, fault):
                raise AssertionError(f"all nodes are honest, but {self._me} reports {fault} of {peer}")

    def _propose(self, slot: Slot | None, event: Callable[[Digest], Event]) -> None:
        """Finish a computation when its proposal is due, or at once if no proposal follows."""
        if slot is None:
            self.schedule(event(_NO_DIGEST))
        else:
            self._postponed.append((slot, event(self._network.digest(self._me, slot))))
            self._schedule_due()

    def _schedule_due(self) -> None:
        postponed, self._postponed = self._postponed, []
        for slot, event in postponed:
            if self._network.slots[slot] < self._proposals_seen + self._network.lead:
                self.schedule(event)
            else:
                self._postponed.append((slot, event))

    def _stream(self, slot: Slot, digest: Digest) -> None:
        self.mesh.stream(self._network.measured, slot, digest, self._network.vector(digest))

    # Callbacks of the mesh.

    def received(self, peer: PeerId, message: WireMessage) -> None:
        if not isinstance(message, Want | Message | Hello | Evidence):
            return
        match message:
            case Want(slot, digest):
                self._stream(slot, digest)
            case _:
                if isinstance(message, Proposal | Certificate) and message.origin == peer:
                    self._proposals_seen = max(self._proposals_seen, self._network.slots[message.slot] + 1)
                    self._schedule_due()
                elif isinstance(message, Echo | HeaderEcho) and message.origin == self._me:
                    self._network.deliver(self._network.digest(self._me, message.slot))
                self.schedule(Received(peer, message))

    def admit_vector(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        return Admission.TAKE if nbytes == 4 * self._network.length else Admission.REFUSE

    def receiving(self, peer: PeerId, digest: Digest, filled: int) -> None: ...

    def vector(self, peer: PeerId, digest: Digest, vector: Vector) -> None:
        self._received.add(digest)
        if digest in self._expected:
            self.schedule(VectorReceived(digest))

    def is_allowed(self, peer: PeerId) -> bool:
        return peer == self._network.measured

    def retransmission_needed(self, peer: PeerId, digest: Digest) -> None:
        raise AssertionError("the measured node sends vectors whole")

    def in_other_network(self, peer: PeerId, network: bytes) -> None:
        raise AssertionError("the measured node has the same genesis")

    def decision_after(self, network: bytes) -> None:
        """This network never changes."""

    last_vouch = decision_after

    def connected(self, peer: PeerId) -> None:
        self.mesh.send(peer, Have())
        self.schedule(Connected(peer))

    def disconnected(self, peer: PeerId, reason: BaseException | None) -> None:
        """The mesh reconnects by itself."""


def main() -> None:
    """Emulate the peers after a line on standard input."""
    folder, length, lead = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])

    async def run() -> None:
        peers = EmulatedPeers(folder, length, lead)
        sys.stdout.buffer.write(READY)
        sys.stdout.flush()
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
        await peers.run()

    uvloop.run(run())


if __name__ == "__main__":
    main()
