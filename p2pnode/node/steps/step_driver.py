"""Connects the pure engine of the asynchronous recipes to the node's worker thread and its journal of signatures.

The engine knows vectors only by their digests. This driver puts each vector into the engine's store, whether the worker
computed it or a peer sent it, and then reports its digest to the engine as an event.
"""

import time
from collections.abc import Sequence
from functools import partial

from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.config.identity.keys import VerificationCache
from p2pnode.network.buffer_pool import BUFFERS
from p2pnode.node.events import Action, CodesArrived, Compute, Decode, Event, OfferVector, VectorStored
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.steps.signature_checks import ParallelVerifier
from p2pnode.node.steps.step_engine import StepEngine
from p2pnode.node.steps.step_worker import Computed, ComputeWorker
from p2pnode.protocols.header import Digest, PeerId
from p2pnode.protocols.steps.effects import CommitModel
from p2pnode.protocols.steps.reserved_steps import ReservedSteps
from p2pnode.updates.differences import DifferenceFormat


class ExchangeDriver(Driver):
    """The driver that offers a node's vectors, and stores those of its peers. A finished node needs no more.

    Args:
        engine: The engine that asks for this work.
        keys: The cache through which the engine verifies signatures.
        context: The parts of the running node that a driver may use.
        differences: Decodes the peers' codes, in a network with a codec.
    """

    def __init__(
        self, engine: StepEngine, keys: VerificationCache, context: DriverContext, differences: DifferenceFormat | None
    ) -> None:
        self._differences = differences
        self._engine = engine
        self._verifier = ParallelVerifier(keys, context.phases)
        self._context = context
        protocol = engine.protocol
        self._reserved = ReservedSteps(protocol.position.step, protocol.plan.last_pass, time.monotonic())
        self._reserving = False

    async def prepare(self, events: Sequence[Event]) -> None:
        """Verifies the certificates among these events in other threads, so that the engine finds them in the cache."""
        await self._verifier.verify_ahead(events, self._engine.protocol)

    def perform(self, action: Action) -> bool:
        """Starts a decoding, or sends offers. It returns False for any other action."""
        match action:
            case Decode():
                self._context.threads.spawn(self._decode(action))
            case OfferVector(to, offers):
                for offer in offers:
                    self._context.mesh.send(to, offer)
            case _:
                return False
        return True

    async def _decode(self, job: Decode) -> None:
        """Decodes beside the worker, because a peer's echo must not wait for this node's training."""

        def decode() -> Vector | None:
            assert self._differences is not None
            out = BUFFERS.take(job.base.nbytes).view(job.base.dtype)
            with self._context.phases.during("hash"):
                return self._differences.decode(job.codes, job.base, job.offer.digest, out)

        self._context.post(job.result(await self._context.threads.read(decode)))

    def batch_ended(self) -> None:
        """Records in the journal that the node may sign in its next steps, so that no signature waits for the disk.

        `ReservedSteps` decides when, and for how many steps. Only one such write runs at a time. It also lets the
        journal forget the steps that the engine no longer retains.
        """
        context, protocol = self._context, self._engine.protocol
        if self._reserving or (until := self._reserved.next(protocol.position.step, time.monotonic())) is None:
            return
        oldest, self._reserving = protocol.progress.oldest_retained_step, True

        async def reserve() -> None:
            await context.threads.in_journal(lambda: context.signer.reserve_steps(until, oldest))
            self._reserving = False

        context.threads.spawn(reserve())

    def take_vector(self, peer: PeerId, digest: Digest, vector: WireVector) -> bool:
        """Stores a peer's vector unless it contains NaN or infinity, and reports the outcome to the engine."""
        context, vectors = self._context, self._engine.vectors
        if vector.nbytes < vectors.nbytes:
            context.post(CodesArrived(peer, digest, vector))
            return True
        finite = vectors.take(digest, vector := vector.view(vectors.array))
        if not finite:
            context.log.info("vector not finite", peer=context.names[peer])
        context.post(VectorStored(digest, finite, vector))
        return True

    def close(self) -> None:
        self._verifier.shut_down()


class StepDriver(ExchangeDriver):
    """The driver that also runs the computations of a node's steps, which `worker` does one after another."""

    def __init__(
        self,
        worker: ComputeWorker,
        engine: StepEngine,
        keys: VerificationCache,
        context: DriverContext,
        differences: DifferenceFormat | None = None,
    ) -> None:
        super().__init__(engine, keys, context, differences)
        self._worker = worker
        self._latest_model: tuple[int, Vector] | None = None
        """The number of completed steps and their outcome. The worker may not have loaded this model yet."""

    def perform(self, action: Action) -> bool:
        if not isinstance(action, Compute):
            return super().perform(action)
        if isinstance(job := action.job, CommitModel):
            self._context.record_step(job.step)
            self._latest_model = job.step + 1, action.vectors[0]
        self._context.threads.in_worker(partial(self._worker.perform, action), self._computed)
        return True

    def close(self) -> None:
        super().close()
        self._worker.overlap(wanted=False)

    def save_last_state(self, *, finished: bool) -> None:
        """Saves the latest model and the node's proposals for a restart. A finished node has saved its model already.

        A stop drops the jobs that have not begun, so the worker may first have to load the outcome of the last step.
        """
        if finished:
            return
        if self._latest_model is not None and self._latest_model[0] > self._worker.model_step:
            self._worker.load_model(*self._latest_model)
        self._worker.save_checkpoint()
        self._worker.proposals.flush()

    def _computed(self, computed: Computed | None) -> None:
        """Stores the vector that a job has produced, if any, before the engine learns its digest."""
        if computed is not None:
            self._engine.vectors.keep_computed(computed.into, computed.digest, computed.vector, computed.codes)
            self._context.post(computed.event)
        self._context.job_done()
