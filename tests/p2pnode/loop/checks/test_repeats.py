import json

import pytest

from p2pnode.loop.checks.repeats import finals
from tests.loops import Loop, a_model, codes_of, homes_for
from tests.raising import raises

pytestmark = pytest.mark.long


def test_script_that_starts_again_is_refused_only_if_it_trains_and_the_model_knows_its_held_out_data(tmp_path):
    def script(steps, loss, accuracy=0.75):
        finals.clear()  # as in a new process
        loop = Loop(a_model())
        with loop.attach(home, evaluate=lambda _: {"loss": loss, "accuracy": accuracy}) as network:
            loop.train(steps)
        return network.result.loss

    [home] = homes_for(a_model(), tmp_path)
    for _ in range(2):
        assert script(12, 1.0) == 1.0
    assert script(12, 0.9, 0.875) == 1.0, "a test set may be easier"
    assert "attach.held-out-data-seen" not in codes_of(home)
    assert script(0, 0.1, 1.0) == 1.0
    assert "attach.held-out-data-seen" in codes_of(home)
    with raises("attach.held-out-data-seen"):
        script(12, 0.1, 1.0)
    assert json.loads(home.result.read_text())["loss"] == 1.0


def test_second_fold_of_one_script_is_refused_at_its_first_step(tmp_path):
    [home], first, second = homes_for(a_model(), tmp_path), Loop(a_model()), Loop(a_model())
    first.run(home).report(accuracy=0.1)
    with first.attach(home):
        first.train()  # the same model: a cell of a notebook runs again
    with raises("attach.second-fold"), second.attach(home):
        second.train()
    assert json.loads(home.result.read_text())["accuracy"] == 0.1
