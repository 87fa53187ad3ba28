"""Describes a worker that has resumed from its home, and resumes that of `consensus` without masks.

The modules `p2pnode.node.steps.resume` and `p2pnode.node.rounds.masked.resume` resume the other workers.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from p2pnode.config.identity.keys import VerificationCache
from p2pnode.node.assembly import Assembly
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.rounds.round_driver import ConsensusDriver
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.node.rounds.round_worker import RoundWorker
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.runtime.startup.preparation import Prepared
from p2pnode.node.runtime.startup.stores import Stores
from p2pnode.node.runtime.worker import Worker, WorkerContext
from p2pnode.protocols.header import Digest, Slot

type DriverFactory = Callable[[Assembly, VerificationCache, DriverContext], Driver]
"""A function that makes the driver of one engine, once the node's engines and its event loop exist."""


@dataclass(frozen=True, slots=True)
class Resumed:
    """A resumed worker, with everything else in which nodes of different recipes differ.

    Args:
        first_step: the step with which the node begins.
        rounds: handles the bytes of rounds, if the recipe has any.
        factories: make one driver for each engine of the node.
        proposed: the digests of the node's latest vectors, by slot.
        start_wait_s: as in `CoreStart`.
    """

    worker: Worker
    first_step: int
    rounds: RoundWork | None
    factories: Sequence[DriverFactory]
    proposed: dict[Slot, Digest] = field(default_factory=dict)
    start_wait_s: float = 0.0

    def drivers(self, engines: Assembly, keys: VerificationCache) -> list[Callable[[DriverContext], Driver]]:
        """Returns, for each engine of the node, the function by which the event loop makes its driver."""
        return [partial(factory, engines, keys) for factory in self.factories]


def driving[Work: RoundWork](driver: Callable[[Work, RoundEngine, DriverContext], Driver], work: Work) -> DriverFactory:
    """Returns the factory of a driver of this class, which performs the jobs of the node's rounds by `work`."""

    def make(engines: Assembly, _keys: VerificationCache, context: DriverContext) -> Driver:
        assert engines.rounds is not None
        return driver(work, engines.rounds, context)

    return make


def resume_rounds(context: WorkerContext, prepared: Prepared, stores: Stores) -> Resumed:
    """Builds and resumes the worker of a `consensus` network whose members send their updates without masks."""
    member = context.member
    worker = RoundWorker(context, prepared, stores.checkpoint(member))
    rounds = RoundWork(worker, stores.round_log, member.genesis.network, member.home.path)
    return Resumed(worker, worker.first_step, rounds, [driving(ConsensusDriver, rounds)])
