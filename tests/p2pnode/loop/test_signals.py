import signal
import threading

import pytest

from p2pnode.loop import signals
from p2pnode.node.endings.record import read_record
from tests.loops import Loop, a_model, homes_for

pytestmark = pytest.mark.long


@pytest.mark.parametrize("waits", [False, True])
def test_sigterm_ends_the_wait_for_peers_although_the_script_only_notes_it(tmp_path, monkeypatch, request, waits):
    noted = []
    before = signal.signal(signal.SIGTERM, handler := lambda *_: noted.append(1))
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, before))
    monkeypatch.setattr(signals, "GRACE_S", 0.05)
    loop = Loop(a_model())
    home, _ = homes_for(loop.model, tmp_path, 2)

    def run():
        with loop.attach(home):
            sender = threading.Timer(0.2 * waits, signal.pthread_kill, [threading.get_ident(), signal.SIGTERM])
            sender.start()
            if not waits:
                sender.join()
            loop.train(4)

    with pytest.raises(SystemExit, match="143"):
        run()
    assert noted == [1]
    assert signal.getsignal(signal.SIGTERM) is handler
    assert home.lock_owner_pid() is None


def test_loop_that_ends_after_sigterm_does_not_finish_the_run_with_empty_rounds(tmp_path, request):
    before = signal.signal(signal.SIGTERM, lambda *_: None)  # as under `enable_jit_checkpoint` of Transformers
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, before))
    loop = Loop(a_model())
    [home] = homes_for(loop.model, tmp_path)

    def run():
        with loop.attach(home):
            loop.train(5)
            signal.raise_signal(signal.SIGTERM)

    with pytest.raises(SystemExit, match="143"):
        run()
    assert read_record(home).state == "stopped"
    with loop.attach(home) as network:
        assert network.round == 1
