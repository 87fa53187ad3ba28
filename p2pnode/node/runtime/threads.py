"""The tasks of a running node, and its threads: one computes, one writes, and one reads for peers."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from p2pnode.errors import Interrupted
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.monitoring.activity import Activity
from p2pnode.monitoring.phase_timer import PhaseTimer


class Threads:
    """Each thread does its jobs in their order. A failed task calls `stop`, so that our own errors are noticed."""

    def __init__(
        self, worker: ThreadPoolExecutor, activity: Activity, phases: PhaseTimer, stop: Callable[[], None]
    ) -> None:
        self.failure: BaseException | None = None
        """Of the first task that failed."""
        self.writes = Activity()
        """What the journal's thread does."""
        self._worker = worker
        self._journal = ThreadPoolExecutor(1, thread_name_prefix="journal")
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="reader")
        self._activity = activity
        self._phases = phases
        self._stop = stop
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def compute[Outcome](self, job: Callable[[], Outcome]) -> asyncio.Future[Outcome]:
        """The outcome of a job in the worker's thread, which may run the user's code."""

        def watched() -> Outcome:
            with self._activity.computing(), user_code_errors():
                return job()

        return asyncio.get_running_loop().run_in_executor(self._worker, watched)

    def in_worker[Outcome](
        self, job: Callable[[], Outcome], then: Callable[[Outcome], object] = lambda _: None
    ) -> None:
        """Compute a job; `then` takes its outcome on the loop. Whatever the user's code raises ends the run."""
        future = self.compute(job)
        # A stop may cancel the task before it awaits the future. asyncio would then log the job's `Interrupted`.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())

        async def finish() -> None:
            with suppress(Interrupted):
                then(await future)

        self.spawn(finish())

    def in_journal(self, job: Callable[[], None]) -> asyncio.Future[None]:
        """Write to disk. A job that has begun goes on if it is cancelled, and `close` waits for it."""
        return asyncio.get_running_loop().run_in_executor(self._journal, self.writes.computing()(job))

    async def write(self, job: Callable[[], None]) -> None:
        """The same, for a write that a step waits for."""
        with self._phases.during("journal"):
            await self.in_journal(job)

    def read[Outcome](self, job: Callable[[], Outcome]) -> asyncio.Future[Outcome]:
        """Read from disk what a peer asked for, or decode what it has sent. This thread waits for no training."""
        return asyncio.get_running_loop().run_in_executor(self._reader, job)

    async def cancel(self) -> None:
        """End all tasks."""
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def close(self) -> None:
        """Drop the jobs that have not begun, and wait for the others."""
        self._worker.shutdown(cancel_futures=True)
        self._journal.shutdown(cancel_futures=True)
        self._reader.shutdown(cancel_futures=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self.failure = self.failure or task.exception()
            self._stop()
