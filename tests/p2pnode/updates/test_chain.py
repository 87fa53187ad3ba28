"""Rounded proposals keep what the sites' code means to be exact, lose no small update, and still contract."""

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate
from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.registry import ROTATED
from p2pnode.arrays.vectors import digest_of
from p2pnode.protocols.header import Slot
from p2pnode.updates.chain import BASE_STEPS_MAX, PIECE, Chain
from p2pnode.updates.differences import DifferenceFormat

LENGTH = 4096
RNG = np.random.default_rng
FIRST = RNG(99).standard_normal(LENGTH, np.float32)


class Sender:
    def __init__(self, first=FIRST, codec="int4", segments=None):
        self.chain, self.bits = Chain(codec, len(first), segments or [slice(0, len(first))]), []
        self.form = DifferenceFormat(codec, len(first))
        self.propose(Slot(0), first)

    def propose(self, slot, model, start=None):
        if start is not None:
            self.chain.note_adopted(slot.step, start)
        proposal, codes = self.chain.round(slot, model)
        self.chain.note_proposed(slot, digest := digest_of(proposal), proposal)
        if codes is not None:
            assert self.form.decode(codes.data, self.base, digest) is not None
        self.base = self.base if slot.sub_round else proposal
        self.bits.append(8 * (codes or proposal).nbytes / len(model))
        return proposal


@pytest.mark.parametrize(("codec", "bits", "error"), [("int4", 4.2, 0.13), ("int8", 8.2, 0.008)])
def test_difference_is_short_and_near(codec, bits, error):
    sender, update = Sender(codec=codec), RNG(0).standard_normal(LENGTH, np.float32) / 1000
    proposal = sender.propose(Slot(1), FIRST + update)
    assert 0 < np.linalg.norm(proposal - FIRST - update) < error * np.linalg.norm(update)
    assert sender.bits[1] < bits


@pytest.mark.parametrize("seed", range(12))
def test_zeros_ranges_small_tensors_and_unchanged_weights_are_exact(seed):
    rng = RNG(seed)
    basis = Basis(tuple(rng.permutation([1, 63, 64, 1000, rng.integers(1, 2 * PIECE), rng.integers(1, PIECE)])))
    base, mixed, update = rng.standard_normal((3, basis.length), np.float32)
    start, (is_free, is_kept) = base + mixed / 10, rng.random((2, basis.length)) < 0.9
    model = ((start + update * is_free / 10) * is_kept).clip(-1.5, 2)
    proposal = Sender(base, segments=basis.segments).propose(Slot(1), model, start)
    may_differ = np.zeros(basis.length, bool)
    for one in basis.segments:
        assert (proposal[one].min(), proposal[one].max()) == (model[one].min(), model[one].max())
        may_differ[one] = (model[one].min() < model[one]) & (model[one] < model[one].max())
    assert (proposal != model).mean() > 0.5
    assert (proposal == model)[~(may_differ & is_free & is_kept)].all()


def test_updates_far_below_their_neighbours_add_up():
    sender, model, rng = Sender(), FIRST, RNG(0)
    is_large = np.arange(LENGTH) % 128 == 0
    for step in range(1, 301):
        update = np.where(is_large, rng.choice([-0.01, 0.01], LENGTH), 5e-5).astype(np.float32)
        model = sender.propose(Slot(step), model + update, model)
    assert (model - FIRST)[~is_large] == pytest.approx(300 * 5e-5, rel=0.1)


def test_liar_that_moves_frozen_weights_costs_about_one_more_bit():
    sender, rng = Sender(), RNG(0)
    for step in range(1, 201):
        start = FIRST + rng.standard_normal(LENGTH, np.float32) / 100
        sender.propose(Slot(step), start, start)
    assert np.mean(sender.bits[1:]) < 5.3


def test_frozen_weights_are_exact_after_one_swap_and_again_after_others_have_moved_them():
    sender, rng, exact_in = Sender(), RNG(0), []
    for step in range(1, 40):
        moved, update = rng.standard_normal((2, LENGTH), np.float32) / 100
        start, frozen = FIRST + moved, np.arange(LENGTH) % 4 == (step >= 5)
        if (sender.propose(Slot(step), start + update * ~frozen, start) == start)[frozen].all():
            exact_in.append(step)
    assert exact_in == [1, 5, 32]


def test_noise_of_a_later_sub_round_costs_the_next_step_nothing():
    pruned = FIRST * (FIRST > 0)
    sender = Sender(pruned)
    sender.propose(Slot(0, 0, 1), pruned + FIRST[::-1] / 100)
    sender.propose(Slot(1), pruned * np.float32(1.01), pruned)
    assert max(sender.bits[1:]) < 4.3


@pytest.mark.parametrize(
    ("step", "factor"), [(BASE_STEPS_MAX + 1, 2), (1, 0), (1, 1e20), (1, np.inf), (1, np.nan)], ids=str
)
def test_model_travels_whole_if_codes_would_be_long_or_wrong(step, factor):
    model = FIRST * np.float32(factor)
    assert Sender().propose(Slot(step), model) is model


def test_whole_model_carries_no_earlier_rounding_error_into_the_next_step():
    sender, (large, small) = Sender(), RNG(0).standard_normal((2, LENGTH), np.float32) * np.float32([[0.1], [0.001]])
    model, late = FIRST + large, BASE_STEPS_MAX + 2
    assert np.linalg.norm(sender.propose(Slot(1), model, FIRST) - model) > 5 * np.linalg.norm(small)
    assert sender.propose(Slot(late), model) is model
    proposal = sender.propose(Slot(late + 1), model + small, model)
    assert 0 < np.linalg.norm(proposal - model - small) < 0.13 * np.linalg.norm(small)


@pytest.mark.parametrize(("n", "f", "codec"), [(5, 1, "int4"), (9, 2, "int8")])
def test_worst_schedule_contracts_without_a_floor(n, f, codec):
    """Two camps gather different vectors, and the liars pull the first one away from the second."""
    basis, h, sizes = Basis((LENGTH,)), n - f, []
    senders, models = [Sender(codec=codec) for _ in range(h)], [FIRST + FIRST[::-1] * (i <= f) for i in range(h)]
    for step in range(1, 13):
        sent = np.array([one.propose(Slot(step), model) for one, model in zip(senders, models, strict=True)])
        sizes.append(np.linalg.norm(np.ptp(basis.rotate(sent), axis=0)))
        views = np.array([*sent[: h - f], *[11 * sent[0] - 10 * sent[-1]] * f]), sent
        camps = [aggregate(ROTATED, torch.from_numpy(view), f=f, basis=basis).numpy() for view in views]
        models = [camps[i > f] for i in range(h)]
    assert np.divide(sizes[1:], sizes[:-1]) == pytest.approx(f / (n - 3 * f), abs=0.03)


@pytest.mark.parametrize("codec", ["int4", "int8"])
@pytest.mark.parametrize("seed", range(10))
def test_tensor_is_rounded_alike_whatever_the_others_do(codec, seed):
    rng = RNG(seed)
    basis = Basis(tuple(rng.choice([1, 64, 65, 100, 128, 1000], 8)))
    base, update = rng.standard_normal((2, basis.length), np.float32)

    def proposed(rates):
        return Sender(base, codec, basis.segments).propose(Slot(1), base + np.float32(rates * update), base)

    for tensor in basis.segments:
        rates = np.ones(basis.length)
        rates[tensor] = 1e-5
        assert np.array_equal(proposed(rates)[tensor], proposed(1e-5)[tensor])
