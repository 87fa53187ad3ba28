"""Gives the real drivers of a simulated node their clock, their threads and their links.

The drivers, `Threads` and the order of a batch in `Drivers` are those of a real node. A read or a write of the disk
takes no virtual time, and a computation takes as long as the simulator says.
"""

from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast

from p2pnode.monitoring.activity import Activity
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.network.codec import WireMessage
from p2pnode.node.events import Action, Event, VectorSend
from p2pnode.node.rounds.masked.driver import MaskedDriver
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.rounds.round_driver import ConsensusDriver
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.node.runtime.driver import DriverContext, Drivers
from p2pnode.node.runtime.threads import Threads
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.simulation.process import Process
from p2pnode.testbed.simulation.rounds.machine import PowerCut
from p2pnode.testbed.simulation.virtual_loop import VirtualLoop


@dataclass
class SimulatedMesh:
    """The part of a `Mesh` that the drivers of rounds use."""

    broadcast: Callable[[WireMessage, Collection[PeerId] | None], None]

    def send(self, to: PeerId, message: WireMessage) -> None:
        self.broadcast(message, (to,))


@dataclass
class _Worker:
    """The part of a `Worker` that the drivers use. No callback and no score asks it to stop."""

    save_checkpoint: Callable[[], None]
    model_step: int = 0
    enough: bool = False
    early_stop: tuple[int, str] | None = None


class _Unwatched:
    """Takes the place of a node's status, history and log, which nobody reads in a simulation."""

    def record_step(self, *_: object, **__: object) -> None:
        """Records nothing."""

    info = warning = record_step


class SimulatedRuntime:
    """The drivers of one process, from its start to its crash.

    Args:
        now, at: The simulator's clock, as in `VirtualLoop`.
        post, stream: As in `DriverContext`.

    Attributes:
        action: The action on which the drivers are working at this moment, if any.
    """

    def __init__(
        self,
        process: Process,
        work: RoundWork,
        mesh: SimulatedMesh,
        now: Callable[[], float],
        at: Callable[..., None],
        post: Callable[[Event], None],
        stream: Callable[[VectorSend], None],
    ) -> None:
        self.action: Action | None = None
        self._done_at: float | None = None
        self._at = at
        self.loop = VirtualLoop(now, at, self._submit)  # type: ignore[abstract]  # No driver opens a socket.
        core, phases, unwatched = process.core, PhaseTimer(("journal",), rest="idle"), cast(Any, _Unwatched())
        self.context = context = DriverContext(
            core=core,
            worker=cast(Any, _Worker(work.replica.save)),
            mesh=cast(Any, mesh),
            signer=cast(Any, process.disk),
            # No executor starts its thread, because the loop never gives it a job.
            threads=Threads(ThreadPoolExecutor(1), Activity(), phases, self._raise_failure),
            status=unwatched,
            history=unwatched,
            phases=phases,
            log=unwatched,
            names=[str(member) for member in core.party.committee.members],
            post=post,
            stream=stream,
        )
        assert isinstance(core.engine, RoundEngine)
        if isinstance(work, MaskedWork):
            self.drivers = Drivers([MaskedDriver(work, core.engine, context)], context)
        else:
            self.drivers = Drivers([ConsensusDriver(work, core.engine, context)], context)

    def run_batch(self, actions: Sequence[Action], perform_all: Callable[[], None]) -> None:
        """Runs `Drivers.run_batch` to its end, or until the disk loses its power."""

        def run() -> None:
            with suppress(StopIteration, PowerCut):
                self.drivers.run_batch(actions, perform_all).send(None)
                raise AssertionError("a batch waits only for the disk, which answers at once")

        self.loop.run(run)

    def perform(self, action: Action, done_at: float | None = None) -> None:
        """Hands an action to the drivers. A job that they begin for it ends at the time `done_at`, or else at once."""
        self._work_on(action, done_at, self.drivers.perform, action)

    def _work_on(self, action: Action, done_at: float | None, step: Callable[..., None], *arguments: object) -> None:
        self.action, self._done_at = action, done_at
        self.loop.run(step, *arguments)
        self.action = self._done_at = None

    def _submit(self, job: Callable[[], None]) -> None:
        if self._done_at is None:
            job()
        else:
            self._at(self._done_at, self._work_on, self.action, None, job)

    def _raise_failure(self) -> None:
        assert self.context.threads.failure is not None
        raise self.context.threads.failure
