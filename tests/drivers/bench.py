"""Runs one driver alone, for the decisions that no simulated network reaches or that break none of its guarantees."""

from heapq import heappop, heappush
from itertools import count
from unittest.mock import Mock

from p2pnode.monitoring.activity import Activity
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.network.mesh import Mesh
from p2pnode.node.runtime.driver import DriverContext
from p2pnode.node.runtime.threads import Threads
from p2pnode.storage.signer import DurableSigner
from p2pnode.testbed.simulation.virtual_loop import VirtualLoop


class Bench(VirtualLoop):
    """A loop whose clock and threads the test moves, with a context of mocks.

    Attributes:
        jobs: the jobs that wait for a thread.
        threads: the name of the thread for each job so far.
        posted, streamed: the events and the vectors that the driver has handed on.
    """

    def __init__(self):
        self.now, self._timers, order = 0.0, [], count()
        self.jobs, self.threads, self.posted, self.streamed = [], [], [], []
        super().__init__(
            lambda: self.now, lambda at, call: heappush(self._timers, (at, next(order), call)), self.jobs.append
        )
        phases = PhaseTimer(("journal", "signatures"), "idle")
        self.context = DriverContext(
            core=Mock(done=False, done_peers=set()),
            worker=Mock(model_step=0, enough=False, early_stop=None),
            mesh=Mock(Mesh, me=0),
            signer=Mock(DurableSigner),
            threads=Threads(Mock(_thread_name_prefix="worker"), Activity(), phases, self._fail),
            status=Mock(),
            history=Mock(),
            phases=phases,
            log=Mock(),
            names="abcde",
            post=self.posted.append,
            stream=self.streamed.append,
        )

    def _fail(self):
        raise self.context.threads.failure

    def run_in_executor(self, executor, func, *args):
        self.threads.append(executor._thread_name_prefix)
        return super().run_in_executor(executor, func, *args)

    def perform(self, driver, *actions):
        """Hands over actions that the driver must know."""
        known = []
        self.run(lambda: known.extend(map(driver.perform, actions)))
        assert all(known)

    def finish_jobs(self):
        while self.jobs:
            self.run(self.jobs.pop(0))

    def wait(self, seconds):
        until = self.now + seconds
        while self._timers and self._timers[0][0] <= until:
            self.now, _, call = heappop(self._timers)
            call()
        self.now = until
