"""Each attack meets the definition in its paper, on seeded random vectors."""

from dataclasses import replace

import pytest
import torch

from p2pnode.aggregation import aggregate
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.published import RelocatedOrthogonal
from p2pnode.testbed.attacks.registry import parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext
from p2pnode.testbed.experiments.grid import Options, TrialSettings
from p2pnode.testbed.simulation.trial import perform


def context(seed, *, is_model=False, rule="trimmed-mean", slot=Slot(0)):  # noqa: B008  it is immutable
    """Returns the context of two colluders among nine, with 400 coordinates."""
    generator = torch.Generator().manual_seed(seed)
    common, centre, *noise = torch.randn(9, 400, generator=generator, dtype=torch.float64)
    honest = 0.3 * common + torch.stack(noise) * torch.linspace(0.5, 1.5, 7)[:, None] + is_model * 5 * centre
    known = {"centre": 5 * centre if is_model else None, "gathered": 9}
    return AttackContext(honest, tuple(range(7)), slot, 9, 2, 2, rule, generator, **known)


def attack(text):
    return strategy_of(parse(text)).compute


def cosine(one, other):
    return float(torch.cosine_similarity(one, other, dim=0))


@pytest.mark.long
@pytest.mark.parametrize("is_model", [False, True])
@pytest.mark.parametrize("perturbation", ["std", "unit", "sign"])
@pytest.mark.parametrize(("name", "measure"), [("min-max", torch.amax), ("min-sum", torch.sum)])
def test_min_attack_is_the_farthest_that_meets_its_bound(name, measure, perturbation, is_model):
    for seed in range(5):
        known = context(seed, is_model=is_model)
        honest, mean = known.honest, known.honest.mean(0)
        pull, move = attack(f"{name}={perturbation}")(known) - mean, known.move_to(mean)
        assert cosine(pull, {"std": honest.std(0), "unit": move, "sign": move.sign()}[perturbation]) == pytest.approx(
            -1
        )
        bound = measure(torch.cdist(honest, honest).square(), dim=1).max()
        at, beyond = (measure((honest - mean - factor * pull).square().sum(1), dim=0) for factor in (1, 1.001))
        assert at == pytest.approx(bound)
        assert beyond > bound


@pytest.mark.parametrize("is_model", [False, True])
def test_fang_lies_just_beyond_the_honest_range_and_moves_each_trimmed_mean_back(is_model):
    known = context(0, is_model=is_model)
    honest, false = known.honest, attack("fang")(known)
    side = known.move_to(honest.mean(0)).sign()
    edge = side * (side * honest).amin(0)
    assert (side * (edge - false) > 0).all()
    assert 0.5 <= (false / edge).min() < 0.55
    assert 1.9 < (false / edge).max() <= 2
    attacked = aggregate("trimmed-mean", torch.cat([honest, false.expand(2, -1)]), f=2)
    assert (side * (attacked - aggregate("trimmed-mean", honest, f=2)) < 0).all()


@pytest.mark.parametrize("is_model", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_krum_chooses_fangs_vector_but_not_one_twice_as_far(seed, is_model):
    known = context(seed, is_model=is_model)
    false = attack("fang=krum")(known)
    move = known.move_to(false)
    assert cosine(move, known.move_to(known.honest.mean(0)).sign()) == pytest.approx(-1)
    for vector, is_chosen in (false, True), (false + move, False):
        chosen = aggregate("krum", torch.cat([known.honest, vector.expand(2, -1)]), f=2)
        assert torch.allclose(chosen, vector) == is_chosen


@pytest.mark.parametrize("is_model", [False, True])
def test_rop_adds_a_perpendicular_pull_to_the_last_aggregate_of_its_exchange(is_model):
    rop, first, second = attack("rop=3"), context(0, is_model=is_model), context(1, is_model=is_model, slot=Slot(1))
    last = first.move_to(aggregate("trimmed-mean", torch.cat([first.honest, rop(first).expand(2, -1)]), f=2))
    rop(context(2, slot=Slot(0, 1)))
    pull = second.move_to(rop(second)) - last
    assert float(pull.norm()) == pytest.approx(3)
    assert cosine(pull, 0.9 * last + 0.1 * second.move_to(second.honest.mean(0))) == pytest.approx(0, abs=1e-9)
    assert cosine(pull, torch.ones_like(pull)) > 0.9


@pytest.mark.long
@pytest.mark.parametrize("slices", [1, 3])
def test_no_model_is_taken_for_a_move_and_no_slice_for_another(monkeypatch, slices):
    distances, rop = [], RelocatedOrthogonal.__call__

    def record(self, known):
        false = rop(self, known)
        distances.append(float((false - known.honest.mean(0)).norm() / known.honest.mean(0).norm()))
        return false

    monkeypatch.setattr(RelocatedOrthogonal, "__call__", record)
    options = Options(slices=slices)
    perform(TrialSettings(nodes=5, byzantine=1, attack="rop=0.01", steps=3 * slices, lr=0.01, options=options).trial())
    assert len(distances) >= 2 * slices
    assert max(distances) < 0.1


def test_sparse_alie_keeps_its_few_sensitive_coordinates():
    sparse, first = attack("sparse-alie=4"), context(0)
    for known in first, context(1, slot=Slot(1)):
        factors = (known.honest.mean(0) - sparse(known)) / known.honest.std(0, correction=0)
        expected = torch.full_like(factors, 0.25)
        expected[first.honest.mean(0).abs().argsort()[-2:]] = 4
        assert torch.allclose(factors, expected)


def poisoned_rounds(rounds, follows, *, are_models=False):
    """Returns the updates of PoisonedFL, and the moves of a model that takes this share of each, beside noise."""
    compute, known = attack("poisoned-fl"), context(0)
    model, updates, moves = known.honest[0].clone(), [], []
    for _ in range(rounds):
        seen = replace(known, centre=model, are_models=True) if are_models else replace(known, model=model)
        updates.append(seen.move_to(compute(seen)))
        moves.append(follows * updates[-1] + torch.randn(400, generator=known.generator))
        model += moves[-1]  # A node also changes its model in place.
    return torch.stack(updates), torch.stack(moves)


@pytest.mark.parametrize("are_models", [False, True])
def test_poisoned_fl_keeps_its_signs_and_takes_its_sizes_from_the_rest_of_the_last_move(are_models):
    updates, moves = poisoned_rounds(5, 0.05, are_models=are_models)
    assert not updates[0].any()
    assert (updates[1:].sign() == updates[1].sign()).all()
    assert abs(updates[1].sign().mean()) < 0.2
    rest = moves[3] - updates[3] * moves[3].norm() / updates[3].norm()
    assert torch.allclose(updates[4].abs(), 8 * moves[3].norm() * rest.abs() / rest.norm())


@pytest.mark.parametrize(("follows", "decays"), [(0.05, [0, 0, 0, 0]), (-0.05, [0, 1, 2, 7])])
def test_poisoned_fl_shrinks_every_fifty_rounds_unless_the_model_follows(follows, decays):
    updates, moves = poisoned_rounds(451, follows)
    factors = [float(updates[step].norm() / moves[step - 1].norm()) for step in (49, 50, 100, 450)]
    assert factors == pytest.approx([8 * 0.7**times for times in decays])
