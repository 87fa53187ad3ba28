import signal
import threading

import pytest

from p2pnode.loop import signals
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
