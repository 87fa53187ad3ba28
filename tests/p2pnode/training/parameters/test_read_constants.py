"""No site trains with other constants than the founder's, and nothing is stated of what a model merely holds."""

import json

import pytest
import torch
from safetensors.torch import load
from torch import nn

from p2pnode.node.runtime.task_setup import describe_task
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.read_constants import marks, require_same_constants
from tests.loops import Loop, homes_for
from tests.raising import raises


class Centred(nn.Linear):
    def __init__(self, rows):
        super().__init__(4, 1)
        self.data, self.last, self.table, self.inner = rows, rows[0], rows.mean(0), nn.Identity()
        self.inner.scale_ = nn.Buffer(torch.ones(4), persistent=False)

    def centred(self, x):
        return sum(x - self.table for _ in range(1))

    @torch.enable_grad()
    def forward(self, x):
        x, self.last = self.centred(x.to(self.data.dtype).data) + 0 * self.last, x[0]
        return super().forward(x * self.inner.scale_)


def site(seed):
    return Centred(torch.randn(50, 4, generator=torch.Generator().manual_seed(seed)))


def test_only_common_constants_that_a_pass_reads_are_stated():
    assert list(json.loads(marks(site(0), None)[weights.MARKS])) == ["table", "inner.scale_"]
    assert list(json.loads(marks(site(0), "inner")[weights.MARKS])) == ["table"]


@pytest.mark.parametrize("private", [False, True])
def test_private_run_states_no_mark(tmp_path, private):
    (tmp_path / "centred.py").write_text(
        f"import torch, p2pnode\nfrom {__name__} import Centred\nx = torch.arange(200.0).view(50, 4)\n"
        "task = p2pnode.task(lambda: Centred(x / 7), (x, x[:, :1]), torch.nn.functional.mse_loss)"
    )
    spec = describe_task(f"{tmp_path}/centred.py:task", None, 0, None, private=private)
    assert (weights.MARKS.encode() in bytes(spec.start)) != private


@pytest.mark.parametrize("size", [1, 4, 1000])
def test_rounding_passes_and_other_values_do_not(size):
    model, generator = site(0), torch.Generator().manual_seed(size)
    for _ in range(30):
        model.table, noise, other = torch.randn(3, size, generator=generator)
        stated = marks(model, None)
        model.table = model.table * (1 + 1e-5 * noise)
        require_same_constants(model, stated)
        model.table = other
        with raises("model.other-outside-state", match="model: table is"):
            require_same_constants(model, stated)


def founder():
    return site(0)


def test_site_that_computes_a_constant_from_its_own_rows_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pnode.training.tasks.second_build.digests", lambda *_, **__: {})
    start = bytes(describe_task(f"{__name__}:founder", None, 0, None).start)
    [home] = homes_for(weights.load_weights(founder(), load(start), "start"), tmp_path)
    home.start.write_bytes(start)
    with raises("model.other-outside-state"):
        Loop(site(1)).run(home)
    assert Loop(founder()).run(home).result.certified
