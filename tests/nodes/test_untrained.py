"""A change of the network does not hide that nobody has trained its model."""

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.errors import RunFailed
from tests.loops import Loop, a_model, homes_for
from tests.raising import raises

pytestmark = pytest.mark.long


def idle(model, home):
    loop = Loop(model)
    with loop.attach(home) as network:
        while not network.finished:
            loop.optimizer.step()  # without a gradient


def add_steps(home):
    first = Genesis.load(home.genesis)
    next_genesis(first, ChangeDocument(network=first.network.hex(), steps=6), 3).save(home.genesis)


def test_untrained_run_fails_again_after_more_steps(tmp_path):
    (home,) = homes_for(model := a_model(), tmp_path)
    with raises("run.failed", RunFailed, match="trained"):
        idle(model, home)
    add_steps(home)
    with raises("run.failed", RunFailed, match="trained"):
        idle(model, home)


def test_trained_run_succeeds_although_its_further_steps_change_nothing(tmp_path):
    (home,) = homes_for(model := a_model(), tmp_path)
    Loop(model).run(home)
    add_steps(home)
    with Loop(model).attach(home) as network:
        pass
    assert "trained" not in (network.result.failure or "")
