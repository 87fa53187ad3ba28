"""Performs the steps of the asynchronous recipes."""

import time
from collections.abc import Sequence
from functools import partial

from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.config.identity.keys import VerificationCache
from p2pnode.node.events import Action, CommitModel, Compute, Event, VectorStored
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.steps.signature_checks import ParallelVerifier
from p2pnode.node.steps.step_engine import StepEngine
from p2pnode.node.steps.step_worker import Computed, ComputeWorker
from p2pnode.protocols.header import Digest, PeerId
from p2pnode.protocols.steps.reserved_steps import ReservedSteps


class StepDriver(Driver):
    """Hands jobs to the worker and vectors to the store, and reserves steps with the signer."""

    def __init__(
        self, worker: ComputeWorker, engine: StepEngine, keys: VerificationCache, context: DriverContext
    ) -> None:
        self._engine = engine
        self._verifier = ParallelVerifier(keys, context.phases)
        self._worker = worker
        self._context = context
        protocol = engine.protocol
        self._reserved = ReservedSteps(protocol.position.step, protocol.plan.last_pass, time.monotonic())
        self._reserving = False
        self._latest_model: tuple[int, Vector] | None = None

    async def prepare(self, events: Sequence[Event]) -> None:
        await self._verifier.verify_ahead(events, self._engine.protocol)

    def perform(self, action: Action) -> bool:
        if not isinstance(action, Compute):
            return False
        if isinstance(action.job, CommitModel):
            self._context.record_step(action.job.step)
            self._latest_model = action.job.step + 1, action.vectors[0]
        self._context.threads.in_worker(partial(self._worker.perform, action), self._computed)
        return True

    def batch_ended(self) -> None:
        """Reserve further steps in time, so that no signature waits for the disk."""
        context, protocol = self._context, self._engine.protocol
        if self._reserving or (until := self._reserved.next(protocol.position.step, time.monotonic())) is None:
            return
        oldest, self._reserving = protocol.progress.oldest_retained_step, True

        async def reserve() -> None:
            await context.threads.in_journal(lambda: context.signer.reserve_steps(until, oldest))
            self._reserving = False

        context.threads.spawn(reserve())

    def take_vector(self, peer: PeerId, digest: Digest, vector: WireVector) -> bool:
        context, vectors = self._context, self._engine.vectors
        finite = vectors.take(digest, vector.view(vectors.array))
        if not finite:
            context.log.info("vector not finite", peer=context.names[peer])
        context.post(VectorStored(digest, finite))
        return True

    def close(self) -> None:
        self._verifier.shut_down()

    def save_last_state(self, *, finished: bool) -> None:
        if finished:
            return
        if self._latest_model is not None and self._latest_model[0] > self._worker.model_step:
            self._worker.load_model(*self._latest_model)
        self._worker.save_checkpoint()
        self._worker.proposals.flush()

    def _computed(self, computed: Computed | None) -> None:
        if computed is not None:
            self._engine.vectors.keep_computed(computed.into, computed.digest, computed.vector)
            self._context.post(computed.event)
        self._context.job_done()
