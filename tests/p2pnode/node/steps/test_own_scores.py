"""A node of `trimmed` says that its final model is bad, as one of `consensus` does."""

import pytest
import uvloop

from p2pnode.node.final_weights.keeping import Keeper
from p2pnode.training.trainer import Trainer
from tests.loopback import found_network
from tests.running_nodes import run_homes


@pytest.mark.parametrize(
    ("last", "kinds"), [(1, []), (-1, ["no better"]), (0.05, ["worse than earlier"]), (-1, ["rolled back"])]
)
def test_bad_final_model_gets_its_verdict_also_after_a_restart(tmp_path, monkeypatch, last, kinds):
    def step(trainer, t, honest=Trainer.step):
        model = honest(trainer, t)
        if t == 2 and last != 1:  # This scales the last layer, and favours one class.
            model[-650:] *= last
            model[-1] += 0.2
        return model

    monkeypatch.setattr(Trainer, "step", step)
    if kinds != ["rolled back"]:
        monkeypatch.setattr(Keeper, "keep", lambda *_: None)  # as on a full disk
    _, homes = found_network(tmp_path, 1, steps=3, recipe={"local_steps": 30}, evaluate_every=2, evaluate_samples=100)
    for _ in range(2):
        (result,) = uvloop.run(run_homes(homes))
        assert [one.kind for one in result.verdicts] == kinds
        assert not any("round" in one.text or "keep-best" in one.text for one in result.verdicts)
