import threading
from contextlib import contextmanager
from pathlib import Path

import pytest
from torch.utils.data import DataLoader

from p2pnode.extensions.whereabouts import whereabouts
from p2pnode.loop.background.learner import LoopLearner
from p2pnode.loop.weights.live_model import LiveModel
from tests.loops import a_model


@contextmanager
def held_in(call):
    """Gives the id of a thread that has called `call` with a function that waits."""
    inside, leave = threading.Event(), threading.Event()

    def hang(*_):
        inside.set()
        leave.wait()

    (thread := threading.Thread(target=call, args=(hang,))).start()
    inside.wait()
    try:
        yield thread.ident
    finally:
        leave.set()
        thread.join()


@pytest.mark.parametrize(
    ("call", "activity"),
    [(lambda hang: hang(), "your code"), (lambda hang: list(DataLoader([0], collate_fn=hang)), "the data loader")],
)
def test_activity_and_innermost_own_line_are_named(call, activity):
    with held_in(call) as thread:
        text = whereabouts(thread)
    assert text.startswith(f"{activity}, at test_whereabouts.py:")
    assert text.endswith(" in hang")


def test_script_that_waits_for_its_node_is_not_blamed(monkeypatch):
    learner = LoopLearner(LiveModel(a_model(), None, Path()), None)
    waits, wait = threading.Event(), learner._changed.wait
    monkeypatch.setattr(learner._changed, "wait", lambda _: waits.set() or wait())
    monkeypatch.setattr("p2pnode.extensions.whereabouts.is_own_file", lambda name: name == "script.py")
    script = compile("learner.serve(trains=True)", "script.py", "exec")
    (thread := threading.Thread(target=exec, args=(script, {"learner": learner}))).start()
    waits.wait()
    found = whereabouts(thread.ident)
    learner.node_ended()
    thread.join()
    assert found is None
