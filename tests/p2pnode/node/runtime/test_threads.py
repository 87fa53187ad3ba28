import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from unittest.mock import Mock

from p2pnode.errors import Interrupted
from p2pnode.monitoring.activity import Activity
from p2pnode.node.runtime.threads import Threads


def test_job_that_a_stop_interrupts_before_its_task_has_begun_leaves_no_unretrieved_exception():
    """The last batch of a node that stops early may begin a step, just before the node cancels its tasks."""
    reported, stopped = [], Event()

    def job():
        stopped.wait()
        raise Interrupted("the node stops")

    async def stop():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["message"]))
        threads = Threads(ThreadPoolExecutor(1), Activity(), Mock(), lambda: None)
        threads.in_worker(job)
        await threads.cancel()
        stopped.set()
        await threads.compute(lambda: None)  # The worker's jobs end in their order.
        threads.close()
        return threads.failure

    assert asyncio.run(stop()) is None
    gc.collect()
    assert reported == []
