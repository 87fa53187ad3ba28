"""Keeps the output of a program that hosts a node, by `fit` or `attach`, from stalling that node."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from p2pnode.monitoring.levels import Console
from p2pnode.system import streams
from p2pnode.system.outlet import Outlet, in_event_loop

_LOGGERS = ("p2pnode", "asyncio", "aiohttp.server")
"""These loggers of Python's `logging` get records in a node's event loop. Their handlers are the program's."""


@contextmanager
def decoupled_output(console: Console | None) -> Iterator[None]:
    """Decouples the standard streams inside the block, and runs logging handlers outside of event loops.

    Standard output keeps all that the program prints, unless the node's `console` writes there too.
    """
    outlet = Outlet()

    def defer(record: logging.LogRecord) -> bool:
        if not in_event_loop():
            return True
        outlet.put(partial(logging.getLogger(record.name).handle, record))
        return False

    with streams.decoupled(keeps_results=console != "json"), ExitStack() as cleanup:
        cleanup.callback(outlet.enqueue_sentinel)
        cleanup.callback(outlet.drain)
        for logger in map(logging.getLogger, _LOGGERS):
            logger.addFilter(defer)
            cleanup.callback(logger.removeFilter, defer)
        yield
