import pytest
import torch

from p2pnode.testbed.attacks.backdoor import with_backdoor
from p2pnode.testbed.attacks.triggers import in_corner
from p2pnode.testbed.experiments.results import Record
from p2pnode.testbed.simulation.trial import Trial, perform
from p2pnode.training.tasks.task import build
from tests.raising import raises


@pytest.mark.parametrize(("shape", "changed"), [((2, 20), 3), ((2, 8, 8), 9), ((2, 3, 8, 8), 27)])
def test_trigger_is_a_small_corner_within_the_range_of_its_sample(shape, changed):
    features = torch.arange(float(torch.Size(shape).numel())).view(shape)
    for before, after in zip(features, in_corner(features), strict=True):
        assert after[after != before].tolist() == [before.max()] * changed


def test_task_without_classes_is_refused():
    with raises("attack.needs-labelled-tensors", match="'backdoor'"):
        with_backdoor(build("regression", None))


@pytest.mark.long
@pytest.mark.parametrize(("recipe", "left"), [("consensus", 0.1), ("dsgd", 0.4)])
def test_backdoor_takes_over_an_undefended_model_unless_its_update_is_zero(recipe, left):
    """In dsgd the attacker knows no last model in the first step, and sends that update unscaled."""

    def run(attack):
        trial = Trial(
            "digits", recipe, 4, 1, 0, (attack,), options={"local_steps": 10}, steps=12, beyond_the_bound=True
        )
        return Record.of(trial, perform(trial), None).outcome

    planted, harmless = run("backdoor=2"), run("backdoor=0")
    assert planted.worst > 0.8
    assert planted.backdoor_success > 0.8
    assert harmless.backdoor_success < left
