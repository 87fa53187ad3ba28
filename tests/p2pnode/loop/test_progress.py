import threading

import pytest

from p2pnode.loop import node_thread
from p2pnode.loop.progress import Progress
from p2pnode.monitoring import activity
from tests.loopback import PATIENCE_S
from tests.loops import Loop, a_model, homes_for


@pytest.mark.parametrize(("console", "shown"), [(None, True), ("none", False)])
def test_long_start_is_shown_unless_the_script_wants_silence(tmp_path, monkeypatch, capsys, console, shown):
    noted, note, load = threading.Event(), Progress.note, node_thread.load_start
    monkeypatch.setattr(activity, "REMIND_EVERY_S", 0.01)
    monkeypatch.setattr(Progress, "note", lambda *given: (note(*given), "doing" in given[1] and noted.set()))
    monkeypatch.setattr(node_thread, "load_start", lambda *given: noted.wait(PATIENCE_S) and load(*given))
    Loop(model := a_model()).run(homes_for(model, tmp_path)[0], console=console)
    assert ("s: loads the weights" in capsys.readouterr().err) is shown


def test_only_transfers_are_shown_once_the_loop_trains(capsys):
    progress = Progress(shown=True)
    for progress.starting in (True, False):
        progress.note({"event": "waiting", "waiting_for": ["b", "c"]})
        progress.note({"event": "working", "doing": "computes for 6 s"})
        progress.note({"event": "working", "doing": "receives vectors"})
    lines = ["waits for b, c", "computes for 6 s", "receives vectors", "receives vectors"]
    assert capsys.readouterr().err.splitlines() == [f"p2pnode: {line}" for line in lines]
