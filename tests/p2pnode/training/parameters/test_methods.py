"""A model may give the names of torch's methods another meaning, in any layer. True overrides are honoured."""

import random

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.methods import has_own_train, invoke, set_mode
from p2pnode.training.parameters.normalisation import kept_in_evaluation
from tests.loops import EXACT, Loop, homes_for
from tests.p2pnode.training.optimizers.test_descent import a_trainer, advance

NAMES = (
    *("train", "eval", "to", "cpu", "float", "type", "apply", "zero_grad", "requires_grad_"),
    *("state_dict", "load_state_dict", "modules", "children", "parameters", "buffers"),
)


def never(*_):
    raise AssertionError("the node has called a method that has another meaning")


def with_other_meanings(kind, names):
    return type(kind.__name__, (kind,), dict.fromkeys(names, lambda self, x, y, z: never()))


def a_model(names=(), inner=(), outputs=2):
    """The outer and the inner layers have methods of these names that take a batch."""
    first, norm = with_other_meanings(nn.Linear, inner)(4, 8), nn.BatchNorm1d(8)
    block = with_other_meanings(nn.Sequential, inner)(first, norm, nn.Dropout(0.2))
    return with_other_meanings(nn.Sequential, names)(block, nn.Tanh(), nn.Linear(8, outputs))


def modes(model):
    return {layer.training for layer in nn.Module.modules(model)}


def flat(model):
    return torch.cat([each.detach().flatten() for each in nn.Module.parameters(model)])


@pytest.mark.parametrize(
    "train",
    [
        "def train(self, x, y): never()",
        "def train(self): never()",
        "def train(self, x: OnlyForTypeCheckers, y): never()",
        "def train(self, loader): never()",
        "def train(self, epochs=10): never()",
        "def train(self, data=None): never()",
        "def train(self, mode='fast'): never()",
        "train = [1, 2]",
    ],
)
def test_train_with_another_meaning_is_passed_over_in_any_layer(train):
    exec(train, {"never": never}, body := {})
    kind = type("Mine", (nn.Sequential,), body)
    model = kind(kind(nn.Dropout()))
    assert has_own_train(model)
    for training in (False, True):
        assert modes(set_mode(model, training=training)) == {training}
    assert "train" not in vars(model)


@pytest.mark.parametrize("takes", ["mode=True", "mode", "on=True", "on: bool", "training", "*arguments"])
def test_train_that_freezes_a_layer_is_honoured_beside_others_that_do_not(takes):
    mode = takes.partition("=")[0].partition(":")[0]
    exec(f"def train(self, {takes}): nn.Module.train(self, {mode}); self[1].training = False", {"nn": nn}, body := {})
    frozen = type("Frozen", (nn.Sequential,), body)
    for kind in (frozen, with_other_meanings(frozen, ["train"])):
        model = kind(with_other_meanings(nn.Linear, ["train"])(2, 2), nn.BatchNorm1d(2))
        assert kept_in_evaluation(set_mode(nn.Sequential(model), training=False)) == {model[1]}


def pinned(self, mode=True):
    return self


@pytest.mark.parametrize("train", [pinned, lambda x: None])
def test_function_that_pins_the_mode_of_one_layer_is_honoured(train):
    model = nn.Sequential(nn.Dropout()).eval()
    model[0].train = train
    assert kept_in_evaluation(model) == {model[0]}


def test_attribute_with_the_name_of_a_method_stays():
    model = nn.Sequential(nn.Linear(1, 1))
    model.children = model.train = own = ["left", "right"]
    invoke(set_mode(model, training=False), "to", torch.float64)
    assert (model.children, model.train, model[0].training, model[0].bias.dtype) == (own, own, False, torch.float64)


def test_override_need_not_return_the_model():
    forgetful = {
        name: lambda self, *given, name=name: getattr(nn.Module, name)(self, *given) and None for name in NAMES[:3]
    }
    trainer = a_trainer(None, factory=lambda: type("Mine", (nn.Linear,), forgetful)(4, 2))
    advance(trainer, [0])
    assert trainer.evaluate().loss > 0


def drawn_names(seed):
    draw = random.Random(seed)
    return (NAMES, NAMES) if not seed else [draw.sample(NAMES, 5) for _ in range(2)]


@pytest.mark.parametrize("seed", range(4))
def test_trainer_ends_with_the_same_model_whatever_the_names_mean(seed):
    usual, odd = (a_trainer(None, factory=lambda names=names: a_model(*names)) for names in ((), drawn_names(seed)))
    for trainer in (usual, odd):
        advance(trainer, range(2))
    assert usual.evaluate().loss == odd.evaluate().loss
    assert weights.fingerprint(usual.module, None) == weights.fingerprint(odd.module, None)
    assert any("not its train" in text for text in odd.notices.texts) == ("train" in drawn_names(seed)[0])


@pytest.mark.long
def test_attach_ends_with_the_same_model_whatever_the_names_mean(tmp_path):
    def evaluate(model):
        assert modes(model) == {False}
        return {"loss": model(torch.ones(2, 4)).square().mean()}

    ends = []
    for names in ((), NAMES):
        torch.manual_seed(0)
        model = a_model(names, names, 1)
        model[0][2].p = 0
        loop = Loop(nn.Linear(1, 1))
        loop.model, loop.optimizer = model, torch.optim.Adam(nn.Module.parameters(model))
        [home] = homes_for(model, tmp_path / str(len(names)), **EXACT)
        assert loop.run(home, evaluate=evaluate).result.certified
        ends.append(flat(model))
    assert torch.equal(*ends)


@pytest.mark.long
def test_fit_finishes_whatever_the_names_mean(tmp_path):
    model, x = a_model(NAMES, NAMES), torch.randn(64, 4)
    [home] = homes_for(model, tmp_path, **EXACT)
    data = x, (x[:, 0] > 0).long()
    assert p2pnode.fit(model, data, nn.functional.cross_entropy, home=home.path, test=data).finished
