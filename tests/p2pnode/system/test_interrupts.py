import asyncio
import signal
from contextlib import suppress

import pytest

from p2pnode.node.runtime.stop_signals import StopSignals
from p2pnode.system import interrupts


@pytest.mark.parametrize("pressed", [False, True])
def test_ctrl_c_that_a_library_swallows_still_stops_the_node(pressed, request):
    async def start(signals):
        signals.call(lambda: stops.append(True))

    stops, before = [], signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, before))
    with interrupts.remembered():
        if pressed:
            with suppress(KeyboardInterrupt):
                signal.raise_signal(signal.SIGINT)
        with StopSignals() as signals:
            asyncio.run(start(signals))
    assert stops == [True] * pressed
    assert signal.set_wakeup_fd(-1) == -1
