import numpy as np
import pytest

from p2pnode.testbed.attacks.false_sizes import LARGEST, SMALLEST, false_sizes, lie_among
from p2pnode.testbed.attacks.registry import require_targets
from p2pnode.testbed.simulation.trial import Trial, perform
from tests.raising import raises

HONEST = np.array([[200, 170], [100, 171], [101, 172]], np.uint8)
"""The first site alone knows the first row."""


@pytest.mark.parametrize(
    ("attack", "lie"),
    [
        ("sizes-zero", [SMALLEST, SMALLEST]),
        ("sizes-huge", [LARGEST, LARGEST]),
        ("sizes-mute", [LARGEST, SMALLEST]),
        ("sizes-scatter", [SMALLEST, LARGEST]),
    ],
)
def test_lie_is_chosen_for_each_row(attack, lie):
    assert false_sizes(attack, HONEST).tolist() == lie


def test_last_lie_counts():
    assert lie_among(["sizes-zero", "ipm", "sizes-mute", "silent"]) == "sizes-mute"
    assert lie_among(["ipm"]) is None


def test_lie_is_refused_where_no_sizes_are_stated():
    require_targets(["ipm"], gradient_weighting=False)
    with raises("attack.needs-gradient-weighting"):
        require_targets(["ipm", "sizes-zero"], gradient_weighting=False)


TASK = """
import torch, p2pnode
from torch import nn
x = torch.randn(600, 8, generator=torch.Generator().manual_seed(0))
def net(): return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
adam = lambda module: torch.optim.Adam(module.parameters(), lr=0.01)
task = p2pnode.task(net, (x, x[:, :4].argmax(1)), nn.CrossEntropyLoss(), optimizer=adam, name="adam")
"""


@pytest.mark.long
def test_huge_sizes_stop_an_undefended_network_and_not_a_defended_one(tmp_path):
    (tmp_path / "adam.py").write_text(TASK)
    given = {"attack": ("sizes-huge",), "schedule": "timely", "steps": 8, "beyond_the_bound": True}
    undefended, defended = (perform(Trial(f"{tmp_path}/adam.py:task", "consensus", 4, 1, f, **given)) for f in (0, 1))
    assert undefended.mean < defended.mean - 0.1
    assert defended.mean > 0.9
