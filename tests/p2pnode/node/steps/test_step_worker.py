"""The worker gives the check of divergence the right sizes. The test chooses each step's outcome, as liars would."""

import pytest
import uvloop

from p2pnode.node.steps.step_worker import ComputeWorker
from p2pnode.protocols.header import Slot
from p2pnode.training.trainer import Trainer
from tests.loopback import found_network
from tests.running_nodes import make, run_all, run_homes


@pytest.mark.parametrize(
    ("proposed", "adopted", "diverges"),
    [
        pytest.param([1e4, 1e4, 1e4], [1, 1, 1e4], False, id="liars hold a large honest model back, and then let go"),
        pytest.param([1, 1, 1], [1, 1, 1e4], True, id="only the aggregate leaps"),
        pytest.param([1, 1, 1e4], [1, 1, 1], False, id="the rule drops a leap of the own update"),
    ],
)
def test_size_of_a_step_is_the_larger_of_the_own_model_and_the_aggregate(
    tmp_path, monkeypatch, proposed, adopted, diverges
):
    def load_model(worker, steps, vector, load=ComputeWorker.load_model):
        load(worker, steps, 0 * vector + adopted[steps - 1])

    monkeypatch.setattr(Trainer, "step", lambda trainer, step: 0 * trainer.vector + proposed[step])
    monkeypatch.setattr(ComputeWorker, "load_model", load_model)
    _, homes = found_network(tmp_path, 1, steps=3, evaluate_every=0)  # With scores, these would decide.
    (result,) = uvloop.run(run_homes(homes))
    assert result.failure is None
    assert ("weights exploded" in [one.kind for one in result.verdicts]) is diverges


@pytest.mark.parametrize(("untrained", "warnings"), [(2, 0), (5, 1)])
def test_site_that_often_skips_its_training_warns_once(tmp_path, monkeypatch, untrained, warnings):
    def load_model(worker, steps, vector, load=ComputeWorker.load_model):
        if steps <= untrained:
            worker._resynchronise(Slot(steps - 1), [vector])
        load(worker, steps, vector)

    monkeypatch.setattr(ComputeWorker, "load_model", load_model)
    _, (home,) = found_network(tmp_path, 1, steps=6, evaluate_every=0)

    async def run():
        await run_all(node := make(home))
        return node._log.of("fewer local steps")

    assert len(uvloop.run(run())) == warnings
