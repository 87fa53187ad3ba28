import pytest

from p2pnode.loop.stopping_options import StoppingOptions
from tests.loops import Loop, a_model, codes_of, homes_for


def test_patience_in_steps_becomes_scores_of_rounds():
    assert StoppingOptions(patience=130).settings(1000, 10, None) == {
        "keep_best": True,
        "score_every": 4,
        "stop_after": 4,
    }
    assert StoppingOptions(patience=130).settings(1000, 10, 5)["stop_after"] == 3
    assert StoppingOptions(patience=1).settings(1000, 10, None)["stop_after"] == 1
    assert StoppingOptions(keep_best=True).settings(1000, 10, None) == {"keep_best": True}
    assert StoppingOptions(keep_best=True).settings(1000, 10, 0) == StoppingOptions().settings(1000, 10, None) == {}


@pytest.mark.long
def test_network_that_decides_otherwise_is_reported(tmp_path):
    loop = Loop(a_model())
    loop.run(home := homes_for(loop.model, tmp_path)[0], keep_best=True, patience=5)
    assert codes_of(home) == ["attach.best-not-kept", "attach.no-early-stopping"]
