"""Performs the jobs of secure aggregation in a thread of their own: a check must not wait for the node's training."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

from p2pnode.node.events import Action
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.round_driver import ConsensusDriver
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.node.runtime.driver import DriverContext
from p2pnode.protocols.rounds.effects import Forget, MaskJob


class MaskedDriver(ConsensusDriver):
    """A peer can cause one job for each update that it proposes, and one for each origin whose seeds it requests."""

    def __init__(self, work: MaskedWork, engine: RoundEngine, context: DriverContext) -> None:
        super().__init__(work, engine, context)
        self._masked = work
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="masks")

    def perform(self, action: Action) -> bool:
        if isinstance(action, Forget):
            self._masked.forget(action.step)
        if not isinstance(action, MaskJob):
            return super().perform(action)
        self._context.threads.spawn(self._compute(action))
        return True

    def close(self) -> None:
        self._thread.shutdown(cancel_futures=True)

    async def _compute(self, job: MaskJob) -> None:
        outcome = await asyncio.get_running_loop().run_in_executor(self._thread, self._masked.compute, job)
        if (event := self._masked.computed(outcome)) is not None:
            self._context.post(event)
