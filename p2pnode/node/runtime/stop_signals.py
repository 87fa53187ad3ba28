"""Lets signals stop a node, and only that."""

import asyncio
import os
import signal
from collections.abc import Callable
from functools import cache
from types import FrameType
from typing import Self

from p2pnode.errors import EXIT_GOOD
from p2pnode.system import interrupts
from p2pnode.system.forced_exit import StopDeadline, Stoppable


class StopSignals:
    """Lets SIGTERM, SIGINT and SIGHUP stop a node, from before it is built until after its event loop has closed.

    A loop's own signal handlers end with it, and a signal that came then would end the process as if it had failed.
    After the first signal, SIGINT ends the process at once. SIGHUP is left alone if `nohup` or the caller handles it.
    SIGTERM and SIGHUP also start a `StopDeadline`. Ctrl-C does not, because the user can press it again.

    Args:
        ends_process: the process ends with the node, so its exit code is to tell how the node ended, whatever signals
            still come.
    """

    def __init__(self, ends_process: bool = False) -> None:
        self._ends_process = ends_process
        self.received = False
        """Whether a signal has come."""
        self._pass_on: Callable[[], object] | None = None
        self._deadline = StopDeadline(EXIT_GOOD if ends_process else 128 + signal.SIGTERM)

    def __enter__(self) -> Self:
        let_children_end()
        hangup = [signal.SIGHUP] if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL else []
        numbers = (signal.SIGTERM, signal.SIGINT, *hangup)
        self._before = {number: signal.signal(number, self._receive) for number in numbers}
        if interrupts.came():
            self._receive(signal.SIGINT, None)
        return self

    def __exit__(self, *_: object) -> None:
        self._deadline.cancel()
        ignored = dict.fromkeys(self._before, signal.SIG_IGN) | {signal.SIGINT: signal.SIG_DFL}
        after = ignored if self._ends_process else self._before
        for number, handler in after.items():
            signal.signal(number, handler)

    def watch(self, node: Stoppable | None) -> None:
        """Names the node whose work a stop waits for. None says that a node starts, which has nothing to save."""
        self._deadline.node = node
        if node is None:
            self._pass_on = None  # It would keep the ended node in memory.

    def call(self, stop: Callable[[], None]) -> None:
        """Call `stop` in the running loop at the next signal; or now, if one came already."""
        loop = asyncio.get_running_loop()
        self._pass_on = lambda: loop.is_closed() or loop.call_soon_threadsafe(stop)
        if self.received:
            stop()

    def _receive(self, number: int, _: FrameType | None) -> None:
        self.received = True
        if number != signal.SIGINT:
            self._deadline.start()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        if self._pass_on is not None:
            self._pass_on()


@cache
def let_children_end() -> None:
    """Give SIGTERM its default action in processes that the user's code forks: pools end their workers by it.

    It waits during a fork: the child would forget one that came before it has that action.
    """
    terminate = (signal.SIGTERM,)

    def in_child() -> None:
        signal.set_wakeup_fd(-1)  # The parent would take the child's signals for its own.
        if getattr(signal.getsignal(signal.SIGTERM), "__func__", None) is StopSignals._receive:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, terminate)

    os.register_at_fork(
        before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, terminate),
        after_in_parent=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, terminate),
        after_in_child=in_child,
    )
