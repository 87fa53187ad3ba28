"""A step of `trimmed` moves the model no farther outward than some honest site has moved it."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.quality.lockstep import attacked_model
from benchmarks.quality.long_workloads import long_adam
from benchmarks.quality.workloads import SGD
from p2pnode.aggregation.registry import JUDGED_ROTATED, ROTATED
from p2pnode.arrays.vectors import from_wire, to_wire
from p2pnode.config.recipe import WIRES, build_recipe
from p2pnode.defence.stages.outward import MOVE_BACK_MAX, OutwardLimit
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.training import local_step
from p2pnode.training.local_step import LocalStep, aggregate_received
from p2pnode.updates.kernels import SPAN

TENSORS = FIRST, SECOND, SMALL = slice(0, 500), slice(500, 968), slice(968, 1000)


def limited(agreed, models, own, last):
    return OutwardLimit(models, own, last, [slice(0, len(last))], 1).applied(agreed, None)


def outward(vector, last, place=slice(None)):
    return vector[place].astype(np.float64) @ last[place].astype(np.float64)


def limit(honest, last, place=slice(None), f=1):
    """Returns the trimmed mean if f liars lie farthest out."""
    return np.mean(sorted(outward(one, last, place) for one in honest)[f:])


def step_of(seed, length=1000, honest=4):
    """Returns the last model, and the honest sites' models after their updates."""
    random = np.random.default_rng(seed)
    last = random.standard_normal(length, np.float32)
    return last, [*(last + np.float32(0.01) * random.standard_normal((honest, length), np.float32))]


class Site:
    cuts = ()

    def __init__(self, last, updated):
        self.module = nn.ModuleList(nn.Linear(size, 1, bias=False) for size in (500, 468, 32))  # the TENSORS
        self.exchanged, self.vector, self._updated = [*self.module.parameters()], torch.tensor(last), updated

    def step(self, t):
        return torch.tensor(self._updated)

    def adopt(self, vector):
        self.vector = vector.clone()


def adopted(last, models, rule=JUDGED_ROTATED, own=0, f=1):
    recipe = build_recipe("trimmed", Committee(len(models), f), rule=rule)
    node = LocalStep(Site(last, from_wire(models[own])), recipe, f, 9, pytest.fail, aggregate_received)
    node.train(0)
    return node.adopt(0, node.mix(0, 0, models, own, range(len(models)))[0])


@pytest.mark.parametrize("f", [1, 2])
@pytest.mark.parametrize("seed", range(3))
def test_liars_move_the_model_no_farther_outward_than_an_honest_site(seed, f):
    last, honest = step_of(seed, honest=3 * f + 1)
    former, new = (adopted(last, [*honest, *[100 * last] * f], rule, f=f) for rule in (ROTATED, JUDGED_ROTATED))
    for place in FIRST, SECOND:
        assert outward(former, last, place) > limit(honest, last, place, f) + 0.5
        assert outward(new, last, place) == pytest.approx(limit(honest, last, place, f), abs=1e-4)
    assert outward(new, last, SMALL) < limit(honest, last, SMALL, f) + 0.01


@pytest.mark.parametrize("pushed", range(3))
def test_no_tensor_pays_for_the_growth_of_another(pushed):
    last, honest = step_of(0)
    liar = -100 * last
    liar[TENSORS[pushed]] *= -1
    former, new = (adopted(last, [*honest, liar], rule) for rule in (ROTATED, JUDGED_ROTATED))
    assert [np.array_equal(former[place], new[place]) for place in TENSORS] == [one != pushed for one in range(3)]


def test_nodes_that_gather_the_same_models_adopt_the_same_bits_also_if_one_has_short_updates():
    last, honest = step_of(0)
    honest[0] = last + (honest[0] - last) / 10
    assert len({adopted(last, [*honest, 100 * last], own=own).tobytes() for own in range(4)}) == 1


def test_step_within_the_limit_has_the_bits_of_the_former_rule():
    last, honest = step_of(0)
    models = [*honest, -100 * last]
    assert np.array_equal(adopted(last, models), adopted(last, models, ROTATED))


def test_liar_cannot_shrink_a_tensor_that_no_honest_site_changes():
    last, honest = step_of(0)
    for model in honest:
        model[:500] = last[:500]
    model = adopted(last, [*honest, 100 * last])
    assert np.array_equal(model[:500], last[:500])


@pytest.mark.parametrize("wire", ["float16", "bfloat16"])
def test_rounding_of_a_short_wire_is_no_change_of_a_tensor(wire):
    last, honest = step_of(0)
    for model in honest:
        model[:500] = last[:500]
    sent = [to_wire(one, WIRES[wire], Slot(0)) for one in (*honest, 100 * last)]
    assert np.array_equal(adopted(last, sent)[:500], from_wire(sent[0])[:500])


def test_weights_that_the_sites_set_or_prune_arrive_exactly():
    last, honest = step_of(0)
    models = [*honest, 100 * last]
    for model in models:
        model[:10] = 0.25
    for model in honest:
        model[600:610] = 0
    model = adopted(last, models)
    assert (model[:10] == 0.25).all()
    assert not model[600:610].any()


@pytest.mark.parametrize(("place", "value"), [(slice(500), 0), (slice(500), 1), (slice(990, 994), 0), (SMALL, 1)])
def test_uniform_and_small_tensors_keep_what_the_honest_sites_set(place, value):
    last, honest = step_of(0)
    for model in honest:
        model[place] = value
    assert np.all(adopted(last, [*honest, 100 * last])[place] == value)


@pytest.mark.parametrize("seed", range(5))
def test_small_tensor_keeps_its_frozen_weights_and_its_bounds(seed):
    last, honest = step_of(seed)
    for model in last, *honest:
        model[SMALL] = 1.1 + np.abs(model[SMALL])
    last[968] = 1.0001
    for model in honest:
        model[968], model[996:] = 1, last[996:]
    former, new = (adopted(last, [*honest, 100 * last], rule) for rule in (ROTATED, JUDGED_ROTATED))
    assert not np.array_equal(former[SMALL], new[SMALL])
    assert new[SMALL].min() == 1
    assert np.array_equal(new[996:], last[996:])


@pytest.mark.parametrize("wire", ["float16", "bfloat16"])
def test_short_wire_does_not_wear_down_the_frozen_weights_of_a_small_tensor(wire):
    last, honest = step_of(0)
    for model in honest:
        model[984:] = last[984:]
    sent = [to_wire(one, WIRES[wire], Slot(0)) for one in (*honest, 100 * last)]
    former, new = (adopted(last, sent, rule) for rule in (ROTATED, JUDGED_ROTATED))
    assert not np.array_equal(former[SMALL], new[SMALL])
    assert np.array_equal(new[984:], from_wire(sent[0])[984:])


def test_liar_cannot_hide_its_push_behind_weights_that_the_sites_prune():
    last, honest = step_of(0)
    liar = 100 * last
    liar[:250] *= -1
    for model in honest:
        model[:250] = 0
    model = adopted(last, [*honest, liar])
    assert not model[:250].any()
    assert outward(model, last, FIRST) < max(outward(one, last, FIRST) for one in honest)


def test_weights_that_decay_alike_at_all_sites_take_no_share_of_the_move():
    last, honest = step_of(0)
    models = [*honest, 100 * last]
    for model in models:
        model[600:700] = np.float32(0.999) * last[600:700]
    model = adopted(last, models)
    assert np.array_equal(model[600:700], honest[0][600:700])
    assert outward(model, last, SECOND) == pytest.approx(limit(honest, last, SECOND), abs=1e-4)


@pytest.mark.parametrize("size", [1, 1e-42])
def test_few_weights_do_not_pay_for_changes_that_the_trimming_has_dropped(size):
    last, _ = step_of(0)
    last[:8] = size
    agreed, models = last.copy(), [np.float32(0.99) * last] * 5
    agreed[:8] += np.linspace(1e-3, 2e-3, 8, dtype=np.float32)
    assert np.linalg.norm(limited(agreed, models, models[0], last) - agreed) < 1.01 * np.linalg.norm(agreed - last)


@pytest.mark.parametrize("share", [0, 0.01])
def test_move_back_is_bounded_by_the_own_update(share):
    last, honest = step_of(0)
    own, agreed = last + np.float32(share) * (honest[0] - last), 2 * last
    moved = limited(agreed, honest, own, last) - agreed
    assert np.linalg.norm(moved) == pytest.approx(MOVE_BACK_MAX * np.linalg.norm(own - last), rel=0.01)


@pytest.mark.parametrize("lie", [np.nan, np.inf, -np.inf, 3e38, -3e38])
def test_no_number_of_a_liar_takes_the_limit_out_of_the_honest_range(lie):
    last, honest = step_of(0)
    agreed = np.mean(honest, axis=0) + np.float32(0.005) * last
    reached = outward(limited(agreed, [*honest, np.full_like(last, lie)], honest[0], last), last)
    products = sorted(outward(one, last) for one in honest)
    assert min(abs(reached - np.mean(kept)) for kept in (products[1:], products[:-1])) < 1e-3


def test_model_of_zeros_has_no_outward_direction():
    _, honest = step_of(0)
    assert limited(honest[1], honest, honest[0], np.zeros(1000, np.float32)) is honest[1]


@pytest.mark.parametrize("wire", WIRES)
def test_long_vectors_of_any_wire_set_the_limit_of_their_values(wire):
    last, honest = step_of(0, SPAN + 77, honest=3)
    sent = [to_wire(one, WIRES[wire], Slot(0)) for one in honest]
    model = limited(honest[0] + np.float32(0.001) * last, sent, sent[0], last)
    assert outward(model, last) == pytest.approx(sorted(outward(from_wire(one), last) for one in sent)[1], abs=0.2)


def trained_on_unlike_digits(lr, attacks=()):
    work = replace(long_adam(Path(), seed=1), optimizer=SGD, lr=lr, steps=1000)
    model = attacked_model(work, 1, 1, attacks, weighs=False, own={}, recipe="trimmed", local_steps=1)
    return work.test_loss(model)


@pytest.mark.long
def test_limit_keeps_the_loss_from_exploding_without_a_judge(monkeypatch):
    monkeypatch.setattr(local_step, "has_judges", lambda *_: False)
    limited = trained_on_unlike_digits(0.1, ["huge"])
    monkeypatch.setattr(OutwardLimit, "applied", lambda _, agreed, *rest: agreed)
    assert trained_on_unlike_digits(0.1, ["huge"]) > 30 * limited


@pytest.mark.long
def test_sites_that_alone_have_classes_keep_them_under_the_limit_and_the_judge():
    assert trained_on_unlike_digits(0.03) < 0.2
