"""The seam between the runtime, which is the same for all recipes, and what only some of them need."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pnode.arrays.vectors import WireVector
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.network.mesh import Mesh
from p2pnode.node.core import NodeCore
from p2pnode.node.events import Action, Event, ResultReady, VectorSend
from p2pnode.node.runtime.status import NodeStatus
from p2pnode.node.runtime.threads import Threads
from p2pnode.node.runtime.worker import Worker
from p2pnode.protocols.header import Digest, PeerId
from p2pnode.storage.signer import DurableSigner


@dataclass(frozen=True, slots=True)
class DriverContext:
    """What a driver may use of its runtime. `post` queues an event for the core, and `stream` sends a vector."""

    core: NodeCore
    worker: Worker
    mesh: Mesh
    signer: DurableSigner
    threads: Threads
    status: NodeStatus
    history: History
    phases: PhaseTimer
    log: Log
    names: Sequence[str]
    post: Callable[[Event], None]
    stream: Callable[[VectorSend], None]

    def record_step(self, step: int) -> None:
        self.status.record_step()
        self.history.record_step(step, self.phases.seconds(), self.core.engine.received_from)

    def job_done(self) -> None:
        """The user's callback may have asked to stop."""
        if self.worker.enough and not self.core.done:
            self.post(ResultReady())


class Driver:
    """Performs one family of actions. For each batch, the runtime calls the first six members in their order."""

    async def prepare(self, events: Sequence[Event]) -> None:
        """Do in other threads what the core will need for these events."""

    def keep(self, actions: Sequence[Action]) -> None:
        """Note what must be durable before any of these actions."""

    @property
    def dirty(self) -> bool:
        """Whether `flush` has anything to write."""
        return False

    def flush(self) -> None:
        """Make it durable. Runs in the journal's thread, before the signatures about it are written."""

    def perform(self, action: Action) -> bool:
        """Returns whether the action is one of this driver's."""
        raise NotImplementedError

    def batch_ended(self) -> None:
        """All actions are performed."""

    def receiving(self, peer: PeerId, digest: Digest, filled: int) -> None:
        """So many bytes of an admitted vector have arrived."""

    def take_vector(self, peer: PeerId, digest: Digest, vector: WireVector) -> bool:
        """Returns whether the bytes that arrived are for this driver."""
        return False

    def close(self) -> None:
        """End the driver's own threads."""

    def save_last_state(self, *, finished: bool) -> None:
        """The node stops, and its threads have ended."""


class Drivers:
    """All drivers of one node, with the order in which they keep, flush and send. The simulator runs this too."""

    def __init__(self, drivers: Sequence[Driver], context: DriverContext) -> None:
        self.all = list(drivers)
        self._signer = context.signer
        self._threads = context.threads

    async def run_batch(self, actions: Sequence[Action], perform_all: Callable[[], None]) -> None:
        """Makes durable what the core has signed and voted in one batch, and only then calls `perform_all`.

        So no peer ever holds a statement that the node could forget in a power cut.
        """
        for driver in self.all:
            driver.keep(actions)
        if self._signer.dirty or any(driver.dirty for driver in self.all):
            await self._threads.write(self._flush)
        perform_all()
        for driver in self.all:
            driver.batch_ended()

    def _flush(self) -> None:
        """Writes the votes before the signatures on them, so that a crash leaves no signature without its vote."""
        for driver in self.all:
            driver.flush()
        self._signer.flush()

    def perform(self, action: Action) -> None:
        """Hands an action to the first driver that knows it."""
        for driver in self.all:
            if driver.perform(action):
                return
        raise AssertionError(action)

    def receiving(self, peer: PeerId, digest: Digest, filled: int) -> None:
        for driver in self.all:
            driver.receiving(peer, digest, filled)

    def take_vector(self, peer: PeerId, digest: Digest, vector: WireVector) -> None:
        """Hands a complete vector to the first driver that awaits it."""
        for driver in self.all:
            if driver.take_vector(peer, digest, vector):
                return

    def save_last_state(self, *, finished: bool) -> None:
        for driver in self.all:
            driver.save_last_state(finished=finished)
