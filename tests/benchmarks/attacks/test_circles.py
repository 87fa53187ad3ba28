from dataclasses import replace

import pytest

from benchmarks.attacks import circles
from p2pnode.aggregation import aggregate
from p2pnode.training.tasks.task import build

pytestmark = pytest.mark.long


def test_circles_learn_nearly_as_much_as_all_together_although_some_nodes_are_byzantine(bench):
    together, dealt = bench("circles")
    assert (together["vectors"], dealt["vectors"]) == (59, 6)
    assert dealt["byzantine"] == 3
    assert together["worst"] > 0.8
    assert dealt["relative"] == pytest.approx(dealt["worst"] / together["worst"])
    assert dealt["relative"] > 0.9


def test_byzantine_nodes_spoil_circles_that_do_not_trim(monkeypatch):
    monkeypatch.setattr(circles, "aggregate", lambda rule, vectors, f: aggregate(rule, vectors, f=0))
    worst, _ = circles.Circles(build("digits", None), replace(circles.DIGITS, gradients=10), seed=0).train()
    assert worst < 0.3
