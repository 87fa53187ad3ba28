import math

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm

from p2pnode.errors import RunFailed
from p2pnode.loop.healing import SCALE_MIN
from tests.loops import EXACT, Loop, codes_of, homes_for, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long

RECIPES = {"consensus": EXACT, "trimmed": {"name": "trimmed"}, "overlap": EXACT | {"overlap": True}}


class Centred(nn.Module):
    """Subtracts a running mean of its own, and has buffers that are infinite by design."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(8))
        self.register_buffer("late", torch.zeros(2), persistent=False)
        self.register_buffer("mask", torch.tensor([0, -math.inf]))

    def forward(self, x):
        self.late[1] = -math.inf
        self.mean = self.mean.lerp(x.detach().mean(0), 0.1)
        return x - self.mean


class Taught(nn.Linear):
    """Has a frozen moving average of its weight, which its outputs need."""

    def __init__(self):
        super().__init__(8, 8)
        self.teacher = nn.Parameter(self.weight.detach().clone(), requires_grad=False)

    def forward(self, x):
        self.teacher.lerp_(self.weight.detach(), 0.1)
        return super().forward(x) + x @ self.teacher.clone()


class Eager(torch.optim.Optimizer):
    """Makes its state in the constructor, with one second moment for each tensor."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.state.update({each: {"norm": torch.ones(())} for each in self.param_groups[0]["params"]})

    @torch.no_grad()
    def step(self):
        for each in self.param_groups[0]["params"]:
            each -= 0.01 * each.grad / self.state[each]["norm"].add_(each.grad.square().sum()).sqrt()


LAYERS = {
    "batch norm": lambda: nn.BatchNorm1d(8),
    "own buffer": Centred,
    "spectral norm": lambda: spectral_norm(nn.Linear(8, 8)),
    "personal": lambda: nn.Linear(8, 8),
}


class Unlucky(Loop):
    """Multiplies the inputs of some steps, counted from 0, by a factor."""

    def __init__(self, layer=nn.Identity, bad=(), factor=math.nan, optimizer=torch.optim.Adam):
        super().__init__(nn.Sequential(nn.Linear(4, 8), layer(), nn.Linear(8, 1)))
        self.optimizer, self._bad, self._factor, self._taken = optimizer(self.model.parameters()), bad, factor, 0
        self.personal = {Centred: "1", Peak: "1", Taught: "1.teacher"}.get(layer)

    def attach(self, home, **options):
        return super().attach(home, **{"personal": self.personal} | options)

    def loss(self):
        x = torch.randn(16, 4, generator=self._generator) * (self._factor if self._taken in self._bad else 1)
        self._taken += 1
        return (self.model(x) - x.sum(1, keepdim=True)).square().mean()

    @property
    def is_sound(self):
        moments = [each for state in self.optimizer.state.values() for each in state.values()]
        weights = [each for name, each in self.model.state_dict().items() if "mask" not in name]
        return all(each.isfinite().all() for each in (*moments, *weights))


@pytest.mark.parametrize("recipe", RECIPES)
@pytest.mark.parametrize(("layer", "bad"), [*zip(LAYERS, (11, 0, 9, 8), strict=True)])
def test_one_bad_batch_costs_one_round(tmp_path, recipe, layer, bad):
    loop, personal = Unlucky(LAYERS[layer], [bad]), "1" if layer in ("personal", "own buffer") else None
    [home] = homes_for(loop.model, tmp_path, rounds=8, personal=personal, **RECIPES[recipe])
    assert loop.run(home, personal=personal).result.discarded == 1
    assert loop.is_sound
    assert any("Adam" in text and text.startswith("1.") for text in warnings_of(home))


@pytest.mark.parametrize("name", ["Adam", "Adagrad", "RMSprop", "NAdam", "Adadelta"])
def test_overflow_of_a_second_moment_freezes_no_weight(tmp_path, name):
    loop = Unlucky(optimizer=getattr(torch.optim, name))
    calls = iter(range(100))
    loop.model[0].weight.register_hook(lambda gradient: gradient * (1e25 if next(calls) == 5 else 1))
    [home] = homes_for(loop.model, tmp_path, rounds=4, **EXACT)
    with loop.attach(home):
        before = loop.train(12).model[0].weight.clone()
        loop.train(4)
    assert (before != loop.model[0].weight).all()
    assert loop.is_sound
    assert [int(loop.optimizer.state[each]["step"]) for each in loop.model.parameters()] == [8, 16, 16, 16]


def test_fused_sgd_goes_on_after_nan_in_one_layer(tmp_path):
    loop, calls = Unlucky(optimizer=lambda each: torch.optim.SGD(each, 0.01, 0.9, fused=True)), iter(range(100))
    loop.model[0].bias.register_hook(lambda gradient: gradient * (math.nan if next(calls) == 7 else 1))
    assert loop.run(homes_for(loop.model, tmp_path, rounds=4, **EXACT)[0]).result.discarded == 1
    assert loop.is_sound


def test_sound_script_is_left_alone(tmp_path):
    loop = Unlucky(Centred)
    loop.optimizer.param_groups[0]["limit"] = math.inf
    [home] = homes_for(loop.model, tmp_path, **EXACT)
    loop.run(home)
    assert "run.state-reset" not in codes_of(home)
    assert loop.model[1].mask.tolist() == loop.model[1].late.tolist() == [0, -math.inf]


def test_teacher_heals_after_an_accident_in_the_first_round(tmp_path):
    loop = Unlucky(Taught, [1])
    assert loop.run(homes_for(loop.model, tmp_path, rounds=8, **EXACT)[0]).result.discarded == 1
    assert loop.is_sound


@pytest.mark.parametrize("factor", [math.nan, 1e12])
def test_optimizer_that_makes_its_state_at_the_start_keeps_its_tensors(tmp_path, factor):
    loop = Unlucky(bad=[7], factor=factor, optimizer=Eager)
    loop.run(homes_for(loop.model, tmp_path, rounds=4, **EXACT)[0])
    assert all(1 < state["norm"] < math.inf for state in loop.optimizer.state.values())


def test_optimizer_that_cannot_make_its_state_again_is_told_to_restart(tmp_path):
    loop = Unlucky(bad=[7], optimizer=Eager)
    for each, state in loop.optimizer.state.items():
        state["anchor"] = each.detach().clone() + 1
    [home] = homes_for(loop.model, tmp_path, rounds=4, **EXACT)
    with pytest.raises(KeyError):
        loop.run(home)
    assert any("start the script again" in text for text in warnings_of(home))


class Peak(nn.Module):
    """Subtracts a running maximum, which starts at −∞ and has a slot that stays so."""

    def __init__(self):
        super().__init__()
        self.register_buffer("peak", torch.full([9], -math.inf))

    def forward(self, x):
        self.peak[:8] = torch.maximum(self.peak[:8], x.detach().amax(0))
        return x - self.peak[:8].clone()


@pytest.mark.parametrize("bad", [2, 17])
def test_buffer_that_is_infinite_by_design_heals_from_nan(tmp_path, bad):
    loop = Unlucky(Peak, [bad])
    assert loop.run(homes_for(loop.model, tmp_path, rounds=8, **EXACT)[0]).result.discarded == 1


def test_nan_in_a_buffer_that_fails_no_round_is_named(tmp_path):
    loop = Unlucky(Centred)
    [home] = homes_for(loop.model, tmp_path, rounds=5, **EXACT)
    with loop.attach(home):
        loop.train(7).model[1].late[0] = math.nan
        loop.train(13)
    assert any(text.startswith("1.late has got NaN") for text in warnings_of(home))


def test_last_round_heals_if_the_loop_ends_within_it(tmp_path):
    loop = Unlucky(LAYERS["personal"], [9])
    [home] = homes_for(loop.model, tmp_path, personal="1", **EXACT)
    # A lone site has no peer whose update would show that the model is sound.
    with raises("run.failed", RunFailed, match="last update"), loop.attach(home, personal="1"):
        loop.train(10)
    assert loop.is_sound


def test_estimate_in_a_group_gets_its_last_value(tmp_path):
    loop = Unlucky()
    [home], group = homes_for(loop.model, tmp_path, **EXACT), loop.optimizer.param_groups[0]
    with loop.attach(home):
        for estimate in (0.5, math.nan, None):
            group["d"] = group["d"] if estimate is None else estimate
            loop.train(4)
    assert group["d"] == 0.5


def run_scaled(loop, home):
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    with loop.attach(home) as network:
        while not network.finished:
            scaler.scale(loop.loss()).backward()
            scaler.step(loop.optimizer)
            scaler.update()
            loop.optimizer.zero_grad()
    return scaler


def test_collapsed_scale_is_put_back(tmp_path):
    loop = Unlucky(bad=range(8, 26))
    [home] = homes_for(loop.model, tmp_path, rounds=12, **EXACT)
    assert run_scaled(loop, home).get_scale() == 64
    assert any("GradScaler" in text for text in warnings_of(home))


def test_scaler_outlasts_a_bad_record_in_every_epoch(tmp_path):
    loop = Unlucky(bad=range(0, 200, 3))
    [home] = homes_for(loop.model, tmp_path, rounds=30, **EXACT)
    assert run_scaled(loop, home).get_scale() >= SCALE_MIN


def test_buffer_at_minus_infinity_heals_if_it_spoils_the_rounds(tmp_path):
    loop = Unlucky(Centred)
    with loop.attach(homes_for(loop.model, tmp_path, rounds=6, **EXACT)[0]) as network:
        loop.train(7).model[1].mean[0] = -math.inf
        loop.train(17)
    assert network.result.discarded == 1


def test_buffer_heals_if_the_scaler_shows_the_damage_only_in_the_next_round(tmp_path):
    loop = Unlucky(Centred, [7])
    [home] = homes_for(loop.model, tmp_path, rounds=5, **EXACT)
    run_scaled(loop, home)
    assert loop.is_sound
    assert not any("late" in text for text in warnings_of(home))


def test_mask_stays_if_the_scaler_backs_off_soon_after_it_was_set(tmp_path):
    loop, calls = Unlucky(), iter(range(100))
    loop.model.register_buffer("mask", torch.zeros(2))
    loop.personal = "mask"

    def overflow(gradient):
        if (call := next(calls)) == 13:
            loop.model.mask[1] = -math.inf
        return gradient * (math.inf if call == 17 else 1)

    loop.model[0].weight.register_hook(overflow)
    assert run_scaled(loop, homes_for(loop.model, tmp_path, rounds=7, **EXACT)[0]).get_scale() == 32
    assert loop.model.mask.tolist() == [0, -math.inf]


def test_buffer_at_minus_infinity_heals_if_the_scaler_skips_all_steps(tmp_path):
    loop, calls = Unlucky(Centred), iter(range(100))

    def spoil(layer, _):
        if next(calls) == 9:
            layer.mean[0] = -math.inf

    loop.model[1].register_forward_pre_hook(spoil)
    run_scaled(loop, homes_for(loop.model, tmp_path, rounds=8, **EXACT)[0])
    assert loop.model[1].mean.isfinite().all()


def test_scaler_that_skips_all_later_steps_fails_the_run(tmp_path):
    loop = Unlucky(bad=range(4, 100))
    with raises("run.failed", RunFailed, match="skips every step"):
        run_scaled(loop, homes_for(loop.model, tmp_path, rounds=16, **EXACT)[0])


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_script_that_is_broken_in_every_step_still_fails(tmp_path, recipe):
    loop = Unlucky(LAYERS["batch norm"], range(100))
    [home] = homes_for(loop.model, tmp_path, rounds=6, **RECIPES[recipe])
    with raises("run.failed", RunFailed, match="discarded 6 of 6 .* NaN"):
        loop.run(home)
