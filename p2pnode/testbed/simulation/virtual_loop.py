"""Runs the asyncio code of one simulated process on the simulator's clock, without any thread or socket."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from math import inf
from typing import Any


class VirtualLoop(asyncio.AbstractEventLoop):
    """An event loop that runs only inside `run`, and leaves all waiting to the simulator.

    It supports tasks, futures, timers and executors. A callback that raises ends the whole simulation.

    Args:
        now: Returns the virtual time in seconds.
        at: Takes a virtual time, a function and its arguments, and calls the function at that time.
        submit: Takes a job that a real loop would give to a thread. It calls the job at once, or later by `run`.
    """

    def __init__(
        self, now: Callable[[], float], at: Callable[..., None], submit: Callable[[Callable[[], None]], None]
    ) -> None:
        self._now, self._at, self._submit = now, at, submit
        self._ready = deque[tuple[asyncio.Handle, Callable[..., object], tuple[object, ...]]]()
        self._tasks: dict[asyncio.Task[Any], Coroutine[Any, Any, Any]] = {}
        self._is_closed = False

    def run(self, callback: Callable[..., object], *arguments: object) -> None:
        """Calls the function on this loop, and returns once all tasks wait again. A closed loop does nothing."""
        if self._is_closed:
            return
        # asyncio exports these two functions for other implementations of its loop.
        if (outer := asyncio._get_running_loop()) is not self:
            asyncio._set_running_loop(self)
        try:
            callback(*arguments)
            while self._ready and not self._is_closed:
                handle, callback, arguments = self._ready.popleft()
                if not handle.cancelled():
                    callback(*arguments)
        except BaseException:
            self.close()
            raise
        finally:
            if outer is not self:
                asyncio._set_running_loop(outer)

    def close(self) -> None:
        """Drops all tasks, timers and jobs, as the end of a process does."""
        self._is_closed = True
        while self._tasks:
            self._tasks.popitem()[1].close()

    def is_closed(self) -> bool:
        return self._is_closed

    def time(self) -> float:
        return self._now()

    def call_soon(
        self, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append((handle, callback, args))
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: object
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self)
        if delay != inf:
            self._at(self._now() + delay, lambda: None if handle.cancelled() else self.run(callback, *args))
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:  # type: ignore[override]
        task = asyncio.Task(coro, loop=self)
        self._tasks[task] = coro
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor(self, executor: object, func: Callable[..., object], *args: object) -> asyncio.Future[Any]:
        future = self.create_future()

        def job() -> None:
            try:
                future.set_result(func(*args))
            except Exception as error:
                future.set_exception(error)

        self._submit(job)
        return future

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignores asyncio's report that a task was dropped while it waited, because every crash does that."""
