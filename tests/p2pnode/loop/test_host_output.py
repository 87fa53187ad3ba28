import asyncio
import logging
import threading

from p2pnode.loop.host_output import decoupled_output


def test_handler_that_stalls_does_not_hold_the_event_loop(request):
    resume, handled, logger = threading.Event(), [], logging.getLogger("p2pnode")
    handler = logging.Handler()
    handler.emit = lambda record: handled.append((resume.wait(30), record.getMessage()))
    logger.addHandler(handler)
    request.addfinalizer(lambda: logger.removeHandler(handler))

    async def warn():
        logger.warning("first")
        logger.warning("second")
        resume.set()

    with decoupled_output("none"):
        asyncio.run(warn())
    assert (handled, logger.filters) == ([(True, "first"), (True, "second")], [])
