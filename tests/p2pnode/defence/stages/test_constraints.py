"""Under the rotated trimmed mean, pruned weights stay zero and clamped ones in their bounds, whatever liars send."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.registry import ROTATED
from p2pnode.arrays.vectors import to_wire
from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages.constraints import ConstraintFinder, projected
from p2pnode.defence.stages.unanimous import Unanimous
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.training.local_step import LocalStep, aggregate_received
from tests.p2pnode.updates.test_chain import Sender

SIZE, STEPS = 400, 5
DENSE = np.random.default_rng(0).standard_normal(SIZE, np.float32)
KEPT = np.random.default_rng(1).random(SIZE) < 0.5


class Site:
    """A trainer whose update is `code` of the step, its model and a random gradient."""

    cuts = ()

    def __init__(self, initial, code, rng):
        self.module = nn.Linear(SIZE, 1, bias=False)
        self.exchanged, self.vector, self._code, self._rng = [self.module.weight], torch.tensor(initial), code, rng

    def step(self, t):
        return torch.tensor(self._code(t, self.vector.numpy(), self._rng.standard_normal(SIZE, np.float32) / 4))

    def adopt(self, vector):
        self.vector = vector.clone()


def lie(honest, rng):
    one = honest[rng.integers(len(honest))]
    return [0 * one, one + DENSE, 1e30 * DENSE, np.nan * one, one * KEPT[::-1], -one][rng.integers(6)]


def run(initial, code, seed=0, n=5, f=1, away=(), steps=STEPS, **options):
    """Returns the honest nodes' last models, and their last aggregates. Each node gathers all liars, and other peers.

    The first node misses the steps in `away`.
    """
    rng, recipe = np.random.default_rng(seed), build_recipe("trimmed", Committee(n, f), rule=ROTATED, **options)
    nodes = [LocalStep(Site(initial, code, rng), recipe, f, 99, pytest.fail, aggregate_received) for _ in range(n - f)]
    senders = {node: Sender(initial, recipe.codec) for node in nodes if recipe.codec}
    for step in range(steps):
        present, returns = nodes[step in away :], step - 1 in away and step not in away
        vectors = [node.train(step) for node in present[returns:]]
        if returns:
            vectors.insert(0, nodes[0].resynchronise(step, 0, [vectors[0] + DENSE, *vectors[:2]]))
        for sub_round in range(recipe.slots(step)):
            if senders:
                pairs, slot = zip(present, vectors, strict=True), Slot(step, 0, sub_round)
                vectors = [senders[node].propose(slot, one, node.trainer.vector.numpy()) for node, one in pairs]
            lies = [lie([np.resize(one, SIZE) for one in vectors], rng)[: len(vectors[0])] for _ in range(f)]
            sent, vectors = [to_wire(one, recipe.dtype, Slot(step)) for one in vectors], []
            for me, node in enumerate(present):
                peers = [sent[peer] for peer in rng.permutation(len(sent)) if peer != me][: n - 2 * f - 1]
                vectors.append(node.mix(step, 0, [sent[me], *peers, *lies], 0)[0])
        models = [node.adopt(step, vector) for node, vector in zip(present, vectors, strict=True)]
    return np.array(models), np.array(vectors)


NETWORKS = [{}, {"n": 9, "f": 2}, {"rounds": 2}, {"slices": 3}, {"wire": "bfloat16"}, {"away": (0, 1, 2)}]
NETWORKS += [{"codec": "int4"}, {"codec": "int8", "n": 9, "f": 2}, {"codec": "int4", "away": (1, 2)}]

PRUNINGS = {
    "masked gradients": (DENSE * KEPT, lambda t, x, g: x + g * KEPT),
    "mask applied again": (DENSE, lambda t, x, g: (x + g) * KEPT),
    "pruned once on the way": (DENSE, lambda t, x, g: (x + g * (KEPT | (t < 2))) * (KEPT | (t != 2))),
    "began at one": (0 * DENSE + 1, lambda t, x, g: (x + g * (KEPT | (t < 2))) * (KEPT | (t != 2))),
    "began at zero": (0 * DENSE, lambda t, x, g: (x + g) * (KEPT | (t < 2))),
}


@pytest.mark.parametrize("network", NETWORKS, ids=str)
@pytest.mark.parametrize("pruning", PRUNINGS)
def test_exactly_the_pruned_weights_are_zero(pruning, network):
    models, _ = run(*PRUNINGS[pruning], **network)
    assert ((models != 0) == KEPT).all()


@pytest.mark.parametrize("network", NETWORKS, ids=str)
@pytest.mark.parametrize(("low", "high"), [(0, np.inf), (-0.5, 0.25)])
def test_clamped_weights_stay_within_their_bounds(low, high, network):
    models, aggregates = run(DENSE, lambda t, x, g: (x + g).clip(low, high), **network)
    assert low <= models.min() < models.max() <= high
    assert aggregates.min() < low or aggregates.max() > high


def test_node_that_repeats_a_saved_proposal_keeps_zeros_that_its_checkpoint_lacks():
    rng, recipe = np.random.default_rng(0), build_recipe("trimmed", Committee(5, 1), rule=ROTATED)
    node = LocalStep(Site(DENSE, lambda t, x, g: x + g, rng), recipe, 1, 99, pytest.fail, aggregate_received)
    node.train(7)
    aggregate, _ = node.mix(7, 0, list(rng.standard_normal((4, SIZE), np.float32) * KEPT), 0)
    assert np.array_equal(node.adopt(7, aggregate), aggregate * KEPT)


@pytest.mark.parametrize(
    ("initial", "code"),
    [
        pytest.param(DENSE, lambda t, x, g: x + g, id="dense"),
        pytest.param(DENSE, lambda t, x, g: x + g * (abs(g) > 0.5), id="rare rows"),
        pytest.param(0 * DENSE, lambda t, x, g: x + g, id="dense from zero"),
        pytest.param(0 * DENSE + 1, lambda t, x, g: x + (g if t else np.sign(g) / 4), id="Adam from one"),
    ],
)
@pytest.mark.parametrize("steps", [1, 2])
def test_model_without_constraints_adopts_the_aggregate_itself(monkeypatch, initial, code, steps):
    monkeypatch.setattr(Unanimous, "restored", lambda _, vector: vector)
    assert np.array_equal(*run(initial, code, steps=steps))


def test_one_site_alone_trains_a_weight_of_a_tensor_that_began_at_zero():
    owners, whole = np.arange(SIZE) % 7, slice(0, SIZE)
    finder = ConstraintFinder(Basis((SIZE,)), 0 * DENSE, 1)
    finder.note_adopted(DENSE * (owners == 6))
    found = finder.among(1, [DENSE * (owners == site) for site in range(5)], whole, [whole])
    assert np.array_equal(projected(DENSE, found), DENSE * (owners < 5))


def test_projection_only_moves_a_weight_towards_the_plain_trimmed_mean():
    rng, whole = np.random.default_rng(0), slice(0, SIZE)
    for _ in range(200):
        f = rng.integers(1, 4)
        shape = (2 * f + rng.integers(1, 5), SIZE)
        bounds = rng.integers(1, 3, (2, shape[0], 1))
        rows = np.float32(rng.normal(size=shape).clip(-bounds[0], bounds[1]) * (rng.random(shape) < rng.random()))
        rows[:f] = [lie(rows[f:], rng) for _ in range(f)]
        plain, outcome = np.sort(rows, axis=0)[f:-f].mean(axis=0), 3 * rng.permutation(DENSE)
        found = projected(outcome, ConstraintFinder(Basis((SIZE,)), DENSE, f).among(1, rows, whole, [whole]))
        assert ((np.minimum(plain, outcome) <= found) & (found <= np.maximum(plain, outcome))).all()


@pytest.mark.parametrize(("places", "value"), [([-1], 0), ([3, -1], 9), ([-2, -1], -9)])
def test_a_single_zero_or_two_weights_at_a_bound_are_found_in_a_large_tensor(places, value):
    model = np.linspace(1, 2, 200_000, dtype=np.float32)
    finder, whole = ConstraintFinder(Basis((len(model),)), model, 1), slice(0, len(model))
    assert finder.candidates(whole, model) == []
    model[places] = value
    assert finder.candidates(whole, model) == [whole]


def test_segment_without_a_zero_or_a_bound_costs_no_copy():
    rows, whole = [DENSE * KEPT, *(DENSE + site for site in range(4))], slice(0, SIZE)
    assert projected(DENSE, ConstraintFinder(Basis((SIZE,)), DENSE, 1).among(1, rows, whole, [whole])) is DENSE
