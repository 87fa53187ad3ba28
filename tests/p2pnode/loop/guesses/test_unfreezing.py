import json
import runpy
import sys

import pytest
import torch

from p2pnode.loop import environment
from p2pnode.loop.guesses import unfreezing
from tests.loops import Loop, a_model, homes_for, results, started, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long


def test_layer_that_is_unfrozen_later_stays_until_then_and_ends_common(tmp_path):
    homes = homes_for(model := a_model(), tmp_path, 2)

    def site(index):
        loop = Loop(model, index)
        loop.model[0].requires_grad_(False)
        with loop.attach(homes[index]):
            assert torch.equal(loop.train(4).model[0].weight, model[0].weight)
            loop.model.requires_grad_(True)
            return loop.train(8).model[0].weight

    one, other = results(started(site, index) for index in range(2))
    assert torch.equal(one, other)
    assert not torch.equal(one, model[0].weight)
    assert warnings_of(homes[0]) == []


SCRIPT = """
import p2pnode, torch
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
model[0].requires_grad_(False)
def thaw(layers):
    for weight in layers.parameters():
        weight.requires_grad = True
def penalty(x):
    x.requires_grad_(True)
{before}
with p2pnode.attach(model, None, unfreeze={unfreeze}):
    {inside}
{after}
"""

STAGES = """
class Stages:
    def __init__(self, net):
        self.net = net
    def first(self, x):
        self.x = x
        self.x.requires_grad_()
    def second(self):
        self.net.requires_grad_()
def make(net):
    return Stages(net)
"""


@pytest.mark.parametrize(
    ("parts", "parameters"),
    [
        ({"inside": "pass  # never unfreeze this, nor set p.requires_grad = True"}, 9),
        ({"inside": "print('model.requires_grad_(True); unfreeze()')"}, 9),
        ({"before": "for name, p in model.named_parameters(): p.requires_grad = name.startswith('2')"}, 9),
        ({"before": "thaw(model[2])", "after": "thaw(model)"}, 9),
        ({"inside": "model.requires_grad_(False); model[0].weight.requires_grad = False"}, 9),
        ({"inside": "penalty(x); model(x).detach().requires_grad_(); torch.ones(1, requires_grad=True)"}, 9),
        ({"inside": "for p in model.parameters(): p.requires_grad = epoch > 2"}, 49),
        ({"inside": "model[0].requires_grad_()"}, 49),
        ({"before": "def train(): thaw(model)", "inside": "train()"}, 49),
        ({"before": "frozen = list(model[0].parameters())", "inside": "[p.requires_grad_(True) for p in frozen]"}, 49),
        ({"inside": "model.unfreeze()"}, 49),
        ({"before": "def train(part, on): part.requires_grad_(on)", "inside": "train(model[0], True)"}, 49),
        ({"before": "def fit(*, on): [p.requires_grad_() for p in on]", "inside": "fit(on=model.parameters())"}, 49),
        ({"inside": "body = model[0]; body.requires_grad_()"}, 49),
        ({"inside": "model.get_submodule('0').requires_grad_()"}, 49),
        ({"before": "import stages; fit = stages.make(model)", "inside": "fit.second()"}, 49),
        ({"before": "import stages; fit = stages.make(model)", "inside": "fit.first(x)"}, 9),
        ({"inside": "y = model(x); y.requires_grad_(); penalty(model(x))"}, 9),
        ({"inside": "x = torch.ones(1); library(x=model.weight); x.requires_grad_()"}, 9),
        ({"before": "def go(a): a.requires_grad_()\nclass B:\n def go(self, b): pass", "inside": "go(model)"}, 49),
        ({"before": "def go(a): pass\nclass B:\n def go(self, b): b.requires_grad_()", "inside": "b.go(model)"}, 49),
        ({"before": "class Thaw:\n def __call__(self): thaw(model)"}, 49),
        ({"before": "class E: on = lambda: id\n@E.on()\ndef later(): thaw(model)"}, 49),
        ({"before": "import weakref; gone = weakref.proxy(torch.nn.Tanh())"}, 9),
        ({"before": "import stages; open(stages.__file__, 'a').write('def half(')"}, 9),
        ({"inside": "thaw(model)", "unfreeze": False}, 9),
        ({"unfreeze": True}, 49),
        ({"unfreeze": ["0.bias"]}, 17),
    ],
    ids=str,
)
def test_new_network_exchanges_what_the_block_may_unfreeze(tmp_path, monkeypatch, parts, parameters):
    monkeypatch.setenv(environment.HOME, str(tmp_path))
    monkeypatch.setenv(environment.PROBE, "0")
    monkeypatch.syspath_prepend(tmp_path)
    sys.modules.pop("stages", None)
    (tmp_path / "stages.py").write_text(STAGES)
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format_map({"before": "", "inside": "pass", "after": "", "unfreeze": None} | parts))
    with pytest.raises(SystemExit):
        runpy.run_path(str(script))
    assert json.loads((tmp_path / "description.json").read_text())["model"]["parameters"] == parameters


def test_unknown_layer_is_refused():
    with raises("attach.unknown-layer", match="'backbone'"):
        unfreezing.candidates(a_model(), "backbone")
