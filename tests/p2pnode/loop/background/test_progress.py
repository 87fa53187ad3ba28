import asyncio
import re
import threading

import pytest

from p2pnode.loop.background import node_thread
from p2pnode.loop.background.progress import Progress
from p2pnode.monitoring import activity
from p2pnode.protocols.rounds.timing import loading
from tests.loopback import PATIENCE_S, until
from tests.loops import Loop, a_model, homes_for, results, started
from tests.quotations import assert_quoted

pytestmark = pytest.mark.long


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


def test_scripts_wait_for_a_site_that_loads_by_default_and_name_it(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(loading, "QUIET_S", 0.0)
    homes = homes_for(model := a_model(), tmp_path, 4, 1, rounds=2, wait_s=None, patience=PATIENCE_S)
    early = [started(Loop(model, seed).run, home) for seed, home in enumerate(homes[:3])]
    asyncio.run(
        until(lambda: all(home.log.exists() and b"waits for start" in home.log.read_bytes() for home in homes[:3]))
    )
    ends = results([*early, started(Loop(model, 3).run, homes[3])])
    assert [end.result.aggregated["node3"] for end in ends] == [2] * 4
    said = [line for line in capfd.readouterr().err.splitlines() if re.search("begins without it in (900|8..) s", line)]
    assert sum("peer=node3" in line for line in said) == 3
    assert_quoted("docs/reference/runs.md", "waits for start", "\n".join(said), r"(?<=peer=)\w+")
