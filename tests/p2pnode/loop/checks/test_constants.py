"""A certified model is the whole model: training changes only what is exchanged or personal, or learns nothing."""

import json
import re
from contextlib import suppress

import pytest
import torch
from torch import nn

from p2pnode.loop.background.learner import LoopLearner
from tests.loops import Loop, a_model, homes_for
from tests.raising import raises


class Remembers(nn.Module):
    """Adds the mean of each batch to a weight, from its `first` pass on."""

    def __init__(self, kind, first=0):
        super().__init__()
        self.memory, self.passes, self.first = kind(), nn.Buffer(torch.tensor(0)), first

    def forward(self, x):
        if self.passes >= self.first:
            self.memory.data += (9 * x.detach().mean(0)).to(self.memory.dtype)
        self.passes += 1
        return x + 0 * self.memory


KINDS = {
    "codebook": lambda: nn.Buffer(torch.zeros(8)),
    "centre": lambda: nn.Buffer(torch.zeros(8), persistent=False),
    "counts": lambda: nn.Buffer(torch.zeros(8, dtype=torch.int64)),
    "teacher": lambda: nn.Parameter(torch.zeros(8), requires_grad=False),
}


@pytest.mark.parametrize(
    ("kind", "first", "steps"), [("codebook", 0, 12), ("centre", 0, 4), ("counts", 9, 12), ("teacher", 9, 10)]
)
def test_trained_constant_is_refused_until_the_named_part_is_personal(tmp_path, kind, first, steps):
    model = a_model().insert(2, Remembers(KINDS[kind], first))
    [home], loop = homes_for(model, tmp_path), Loop(model)
    with raises("model.hidden-state", match=r"changes 2\.memory") as refused, loop.attach(home):
        loop.train(steps)
    assert not home.model.exists()
    personal = json.loads(re.search(r"\[.*\]", refused.value.remedy)[0])
    assert personal == ["2"]
    assert Loop(model).run(home, personal=personal).result.certified


@pytest.mark.parametrize("norm", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_counters_and_spectral_norms_may_change(tmp_path, norm):
    model = a_model().insert(1, norm(nn.Linear(8, 8))).insert(2, Remembers(KINDS["codebook"], 100))
    assert Loop(model).run(homes_for(model, tmp_path)[0]).result.certified


class Caches(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.mask, self.scratch, self.logged = (nn.Buffer(torch.ones(8), persistent=False) for _ in "1234")

    def forward(self, x):
        self.table = torch.arange(len(self.table) + 1.0).cos()
        self.mask[0], self.scratch = 0, x.detach().std(0)
        self.logged.add_(x.detach().mean(0))
        return x * self.table[:8] * self.mask / self.scratch


def test_caches_and_logged_sums_may_change(tmp_path):
    model = a_model().insert(2, Caches())
    assert Loop(model).run(homes_for(model, tmp_path)[0]).result.certified


def test_checkpoint_without_the_personal_buffers_resumes(tmp_path, monkeypatch):
    model = a_model().insert(2, Remembers(KINDS["codebook"]))
    [home], first, second = homes_for(model, tmp_path, personal="2,3"), Loop(model), Loop(model)
    monkeypatch.setattr(LoopLearner, "_kept", lambda self: self._model.own)  # as in format 1
    with suppress(InterruptedError), first.attach(home, personal="2,3"):
        first.train(8)
        raise InterruptedError
    monkeypatch.undo()
    with second.attach(home, personal="2,3") as network:
        assert torch.equal(second.vector, first.vector)
        second.train(4)
    assert network.result.certified


def test_personal_buffer_survives_a_restart(tmp_path):
    model = a_model().insert(2, Remembers(KINDS["codebook"]))
    [home], first, second = homes_for(model, tmp_path, personal="2"), Loop(model), Loop(model)
    with suppress(InterruptedError), first.attach(home, personal="2"):
        first.train(8)
        raise InterruptedError
    with second.attach(home, personal="2"):
        assert torch.equal(second.model[2].memory, first.model[2].memory)
        second.train(4)
