"""No record leaves a site within its model, and no site trains with a random tensor of its own."""

import sys

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from p2pnode.loop.probing.description import describe
from p2pnode.node.runtime.task_setup import describe_task
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.parameters.private_tensors import outside_digests, require_no_records
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.raising import raises

IMAGES = torch.rand(20, 2, 3, 4, generator=torch.Generator().manual_seed(0))

COPIES = {
    "all": IMAGES,
    "some": nn.Parameter(IMAGES[5:7].clone()),
    "one": IMAGES[19],
    "flat": IMAGES.flatten(1),
    "transposed": IMAGES.flatten(1).T.contiguous(),
    "double": IMAGES.double()[None],
}


@pytest.mark.parametrize("data", [(IMAGES, torch.zeros(20)), [{"x": one, "labels": 0} for one in IMAGES]])
@pytest.mark.parametrize("name", COPIES)
def test_copy_of_a_record_is_refused_by_name_unless_it_stays(name, data):
    tensors = {"mean": IMAGES.mean(0), "empty": torch.empty(0), "count": torch.tensor(3), name: COPIES[name]}
    with raises("model.holds-records", match=f"model: {name} holds"):
        require_no_records(tensors, Samples(data))
    require_no_records(tensors, Samples(data), kept=[name])


def test_rows_that_any_model_may_have_are_no_records():
    require_no_records({"eye": torch.eye(5)}, Samples((torch.eye(5), torch.arange(5))))


def test_only_common_constants_must_repeat():
    model = nn.ModuleDict({"body": prune.identity(nn.Linear(2, 2).requires_grad_(False), "weight"), "own": nn.Tanh()})
    model.body.phase, model.own.phase, model._example_input_array = torch.rand(3, 2)
    model.last = torch.ones(2, requires_grad=True) * 2
    assert list(outside_digests(model, "own")) == ["body.phase"]


HELD_OUT = """
import torch, p2pnode
rows = torch.rand(90, 4)
def held_out():
    (model := torch.nn.Linear(4, 4)).register_buffer("validation", rows[80:])
    return model
task = p2pnode.task(held_out, (rows[:80], rows[:80]), torch.nn.MSELoss(), test=(rows[80:], rows[80:]))
"""


@pytest.mark.usefixtures("modules_as_before")
def test_held_out_records_are_refused_too(tmp_path):
    (code := tmp_path / "job.py").write_text(HELD_OUT)
    with raises("model.holds-records", match="validation"):
        describe_task(f"{code}:task", None, 0, None)


CODE = """
import torch, p2pnode
model = torch.nn.Linear(2, 1)
model.register_buffer("table", torch.arange(9.0).sin(), persistent=False)
model.phase = torch.rand(2)
if __name__ == "__main__":
    with p2pnode.attach(model, torch.optim.SGD(model.parameters())):
        pass
"""


@pytest.mark.long
@pytest.mark.usefixtures("modules_as_before", "warm")
@pytest.mark.parametrize("kind", ["task", "script"])
def test_random_tensor_outside_the_state_dict_is_refused_and_a_computed_one_is_not(tmp_path, kind):
    (code := tmp_path / "job.py").write_text(CODE)
    with raises("model.random-outside-state", match="model: phase is random"):
        describe_task(f"{code}:model", None, 0, None) if kind == "task" else describe([sys.executable, str(code)], {})
