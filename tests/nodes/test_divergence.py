"""A run whose weights explode keeps its last sound model. It fails if its scores agree, and no sound run fails."""

import copy
import itertools
import json
from dataclasses import dataclass, field
from functools import partial

import pytest
import torch
import uvloop
from safetensors.torch import load_file
from torch import nn, optim

import p2pnode
from p2pnode.errors import RunFailed
from p2pnode.training.trainer import Trainer
from tests.loopback import found_network
from tests.loops import homes_for, results, started
from tests.running_nodes import run_homes

pytestmark = pytest.mark.long

ROUNDS, TURN, LOCAL_STEPS = 8, 5, 4
MODELS = {
    "linear": lambda outputs: nn.Linear(4, outputs),
    "tanh": lambda outputs: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, outputs)),
    "relu": lambda outputs: nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, outputs)),
    "norm": lambda outputs: nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, outputs)),
}


def setting(**values):
    return lambda site: site.optimizer.param_groups[0].update(values)


@dataclass
class Script:
    """`turn` changes the training before each step from the round `TURN` on. A `unit` of None makes a classifier."""

    model: str = "linear"
    optimizer: object = field(default=partial(optim.SGD, lr=0.1))
    turn: object = field(default=lambda site: None)
    unit: float | None = 1.0
    evaluates: bool = False
    warm_up: int = 0
    network: dict = field(default_factory=dict)


class Site:
    def __init__(self, script, model, seed):
        self.script, self.model = script, copy.deepcopy(model)
        self.optimizer, self.generator = script.optimizer(self.model.parameters()), torch.Generator().manual_seed(seed)
        self.inputs = self.targets = self.sign = 1.0

    def loss(self, generator=None, samples=32):
        x = torch.randn(samples, 4, generator=generator or self.generator)
        if self.script.unit is None:
            return nn.functional.cross_entropy(self.model(self.inputs * x), x.argmax(1))
        wanted = self.script.unit * self.targets * (1 + x.mean(1, keepdim=True))
        return nn.functional.mse_loss(self.model(self.inputs * x), wanted)

    def held_out(self, _model=None):
        with torch.no_grad():
            return {"loss": self.loss(torch.Generator().manual_seed(9), 200).item()}

    def gradient(self):
        self.optimizer.zero_grad()
        (loss := self.sign * self.loss()).backward()
        return loss

    def run(self, home):
        script, group = self.script, self.optimizer.param_groups[0]
        evaluate, rate, steps = self.held_out if script.evaluates else None, group["lr"], 0
        with p2pnode.attach(self.model, self.optimizer, home.path, evaluate=evaluate) as network:
            while not network.finished:
                if script.warm_up:
                    group["lr"] = rate * min(1, steps / script.warm_up)
                if steps >= TURN * LOCAL_STEPS:
                    script.turn(self)
                self.optimizer.step(self.gradient)
                steps += 1
        return network.result


def scale_weights(site):
    with torch.no_grad():
        next(site.model.parameters()).mul_(3)


ADAM, TRIMMED = partial(optim.Adam, lr=0.05), {"name": "trimmed"}
DIVERGING = {
    "rate too high from the start": Script(optimizer=partial(optim.SGD, lr=2.0)),
    "rate just too high": Script(optimizer=partial(optim.SGD, lr=1.2), network=TRIMMED),
    "warm-up to an unstable rate": Script(optimizer=partial(optim.SGD, lr=3.0), warm_up=32),
    "momentum above one": Script(optimizer=partial(optim.SGD, lr=0.1, momentum=0.5), turn=setting(momentum=4.0)),
    "weight decay too strong": Script("tanh", turn=setting(weight_decay=40.0), unit=None),
    "decoupled decay too strong": Script("tanh", partial(optim.AdamW, lr=0.05), setting(weight_decay=80.0), None),
    "wrong sign of the loss": Script(turn=lambda site: vars(site).update(sign=-10.0)),
    "maximize": Script(turn=setting(maximize=True, lr=1.0), network=TRIMMED),
    "inputs in another unit": Script(turn=lambda site: vars(site).update(inputs=8.0)),
    "loss scale not undone": Script("tanh", turn=lambda site: vars(site).update(sign=65536.0), unit=None),
    "saturated units": Script("tanh", turn=setting(lr=1e4), unit=None, network=TRIMMED),
    "dead units": Script("relu", ADAM, setting(lr=1e3), None),
    "BatchNorm": Script("norm", ADAM, setting(lr=1e3), None),
    "BatchNorm, trimmed": Script("norm", ADAM, setting(lr=1e3), None, network=TRIMMED),
    "RMSprop without memory of a rate": Script("relu", partial(optim.RMSprop, lr=0.01), setting(lr=300.0)),
    "targets in another unit": Script("tanh", turn=lambda site: vars(site).update(targets=1e6)),
    "weights that the script scales": Script("tanh", turn=scale_weights, unit=None),
    "outer rate too high": Script(
        network={"outer_lr": 10.0, "outer_momentum": 0.0}, optimizer=partial(optim.SGD, lr=0.4)
    ),
    "with overlap": Script("tanh", turn=setting(lr=1e4), unit=None, network={"overlap": True}),
    "absurd in the first round": Script("tanh", partial(optim.Adam, lr=1e13), unit=None),
    "Adam too fast from the start, scored": Script("relu", partial(optim.Adam, lr=30.0), evaluates=True),
    "leap, trimmed, scored": Script("tanh", turn=setting(lr=1e4), unit=None, evaluates=True, network=TRIMMED),
    "slow ascent, scored": Script("relu", ADAM, setting(maximize=True, lr=1.0), evaluates=True),
}
ABSURD = ("rate too high from the start", "inputs in another unit", "absurd in the first round")
NOTHING_SOUND = ("start", "just too high", "warm-up", "outer rate", "absurd")

SOUND = {
    "prices": Script(unit=3e5),
    "prices, trimmed": Script(unit=3e5, network=TRIMMED),
    "prices with a warm-up": Script(optimizer=partial(optim.Adam, lr=3e4), unit=3e5, warm_up=16),
    "prices in a network": Script("relu", partial(optim.Adam, lr=20.0), unit=3e5),
    "prices by Rprop": Script(optimizer=partial(optim.Rprop, lr=100.0, step_sizes=(1e-6, 1e6)), unit=3e4),
    "late rate for prices, scored": Script("linear", partial(optim.SGD, lr=1e-9), setting(lr=0.2), 3e5, True),
    "late rate, trimmed, scored": Script("linear", partial(optim.SGD, lr=1e-9), setting(lr=0.2), 3e5, True, 0, TRIMMED),
}


def sites_of(script, folder):
    model = MODELS[script.model](1 if script.unit else 4)
    homes = homes_for(model, folder, 2, rounds=ROUNDS, **script.network)
    return [Site(script, model, seed) for seed in range(2)], homes, Site(script, model, 2)


@pytest.mark.parametrize("way", DIVERGING)
def test_finite_divergence_is_reported_at_every_site_and_leaves_the_last_sound_model(tmp_path, way):
    sites, homes, fresh = sites_of(DIVERGING[way], tmp_path)
    for run, site, home in [(started(site.run, home), site, home) for site, home in zip(sites, homes, strict=True)]:
        if "scored" in way or way in ABSURD:
            with pytest.raises(RunFailed, match="training diverged: the root mean square") as failed:
                results([run])
            text = str(failed.value)
        else:
            [text] = [one.text for one in results([run])[0].verdicts if one.kind == "weights exploded"]
        assert all(each.isfinite().all() for each in site.model.parameters())
        assert (str(home.sound_model) in text) is home.sound_model.exists()
    if not any(words in way for words in NOTHING_SOUND):
        initial = fresh.held_out()["loss"]
        fresh.model.load_state_dict(load_file(homes[0].sound_model))
        fresh.model.eval()
        assert fresh.held_out()["loss"] < 0.9 * initial


@pytest.mark.parametrize("way", SOUND)
def test_large_weights_of_a_sound_run_are_a_success(tmp_path, way):
    sites, homes, fresh = sites_of(SOUND[way], tmp_path)
    ends = results([started(site.run, home) for site, home in zip(sites, homes, strict=True)])
    assert not any(one.kind == "weights exploded" for result in ends for one in result.verdicts)
    assert sites[0].held_out()["loss"] < 0.3 * fresh.held_out()["loss"]
    assert not homes[0].sound_model.exists()
    assert not homes[0].sound_state.exists()


def test_task_fails_again_after_a_restart_and_its_sound_model_is_that_of_the_step_before(tmp_path, monkeypatch, call):
    before = {}

    def step(trainer, t, honest=Trainer.step):
        before[t] = trainer.vector
        return honest(trainer, t).roll(1) * 1e3 if t == 4 else honest(trainer, t)

    monkeypatch.setattr(Trainer, "step", step)
    _, (home,) = found_network(tmp_path, 1, steps=5, recipe={"local_steps": 10})
    for _ in range(2):
        (result,) = uvloop.run(run_homes([home]))
        assert "began to grow after step 4," in result.failure
        assert json.loads(home.result.read_text())["failure"] == result.failure
    assert "this run has failed: training diverged" in call("export", home.path, tmp_path / "out.safetensors")[2]
    sound = load_file(tmp_path / "out.safetensors")
    assert torch.equal(
        torch.cat([sound[name].flatten() for name in ("0.weight", "0.bias")]), before[4][: 65 * len(sound["0.bias"])]
    )


def test_node_of_consensus_remembers_a_leap_from_before_its_restart(tmp_path):
    steps = itertools.count()

    def leap_and_stop(site):
        setting(lr=1e3)(site)
        if next(steps) > 2 * LOCAL_STEPS:
            raise InterruptedError

    (home,) = homes_for(model := MODELS["relu"](4), tmp_path, rounds=ROUNDS + 1)
    with pytest.raises(InterruptedError):
        Site(Script("relu", ADAM, leap_and_stop, None), model, 0).run(home)
    result = Site(Script("relu", ADAM, unit=None), model, 0).run(home)
    assert "weights exploded" in [one.kind for one in result.verdicts]
