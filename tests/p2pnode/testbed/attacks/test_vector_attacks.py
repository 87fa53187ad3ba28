"""Each attack on vectors, compared with plain numpy."""

from dataclasses import replace
from math import erf, sqrt

import numpy as np
import pytest
import torch

from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.vector_attacks import (
    ALIE_Z,
    AttackContext,
    Mimic,
    Stale,
    a_little_is_enough,
    anti_elimination,
    constant,
    dissensus,
    fan,
    gaussian,
    paper_z,
)

pytestmark = pytest.mark.long


HONEST = torch.tensor([[1.0, 0.0], [3.0, 4.0]])


def seeded(seed=0):
    return torch.Generator().manual_seed(seed)


def random(rows=7, length=50, seed=0):
    return 1 + torch.randn(rows, length, generator=seeded(seed))


def context(honest, step=0, own=None, members=None, slot=None):
    members = tuple(range(len(honest))) if members is None else members
    return AttackContext(honest, members, slot or Slot(step), len(honest) + 1, 1, 1, "mean", seeded(), own=own)


def test_a_little_is_enough_subtracts_population_deviations():
    honest = random(20, 200)
    expected = honest.numpy().mean(axis=0) - 2 * honest.numpy().std(axis=0)
    assert a_little_is_enough(honest, z=2).numpy() == pytest.approx(expected, abs=1e-6)
    assert torch.equal(a_little_is_enough(HONEST[:1], 1.5), HONEST[0])
    false = a_little_is_enough(honest, ALIE_Z)
    assert (false > honest.amin(0)).float().mean() > 0.7, "it hides within the honest spread"
    assert (false - honest.mean(0)).norm() < 1.6 * (honest - honest.mean(0)).norm(dim=1).mean()


@pytest.mark.parametrize(("n", "f", "supporters"), [(26, 5, 9), (50, 24, 2), (51, 24, 2), (5, 1, 2), (11, 5, 1)])
def test_paper_z_leaves_a_majority_beyond_the_false_vectors(n, f, supporters):
    assert f + supporters == n // 2 + 1
    normal = 0.5 * (1 + erf(paper_z(n, f) / sqrt(2)))
    assert normal == pytest.approx((n - f - supporters) / (n - f), abs=1e-12)
    assert paper_z(2, 1) == paper_z(1, 0) == ALIE_Z, "the formula has no value"


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("f", [1, 2, 3])
@pytest.mark.parametrize("around", [None, 5.0])
def test_anti_elimination_is_kept_and_opposes_the_honest_sum(f, seed, around):
    honest = random(9 - f, 40, seed)
    centre = None if around is None else torch.full((40,), around)
    false = anti_elimination(honest, f, centre).numpy()
    origin = np.zeros(40) if around is None else centre.numpy()
    distances = np.linalg.norm(np.vstack([honest.numpy(), *[false] * f]) - origin, axis=1)
    kept = set(np.argsort(distances, kind="stable")[: 9 - f])
    assert set(range(9 - f, 9)) <= kept, "all false vectors are kept"
    honest_sum = (honest.numpy() - origin)[[row for row in kept if row < 9 - f]].sum(axis=0)
    cosine = (false - origin) @ honest_sum / np.linalg.norm(false - origin) / np.linalg.norm(honest_sum)
    assert cosine == pytest.approx(-1, abs=1e-5)
    first_dropped = np.sort(distances[: 9 - f])[9 - 2 * f]
    assert np.linalg.norm(false - origin) == pytest.approx(0.99 * first_dropped, rel=1e-5), "as long as possible"


def test_anti_elimination_works_with_few_or_zero_vectors():
    assert anti_elimination(HONEST[:1], 3).tolist() == pytest.approx([-0.99, 0])
    assert anti_elimination(HONEST, 0).norm() < HONEST[1].norm()
    assert not anti_elimination(torch.zeros(3, 2), 1).any()


@pytest.mark.parametrize("byzantine", [1, 3])
def test_dissensus_cancels_gossip_at_one_and_reverses_half_of_it_at_one_and_a_half(byzantine):
    honest = random(6, 30)

    def moved(epsilon, target):
        false = dissensus(honest, target, len(honest), byzantine, epsilon).numpy()
        return np.vstack([honest.numpy(), *[false] * byzantine]).mean(axis=0) - honest[target].numpy()

    for target in range(len(honest)):
        gossip = (honest.numpy() - honest[target].numpy()).sum(axis=0) / (len(honest) + byzantine)
        assert moved(1.0, target) == pytest.approx(0, abs=1e-5)
        assert moved(1.5, target) == pytest.approx(-gossip / 2, abs=1e-5)


def test_dissensus_replaces_unknown_vectors_by_the_mean():
    honest = random(4, 10)
    twice = torch.vstack([honest, honest])
    assert torch.allclose(dissensus(honest, 1, 8, 2, 1.5), dissensus(twice, 1, 8, 2, 1.5), atol=1e-5)
    assert torch.equal(dissensus(honest, None, 4, 1, 1.5), honest.mean(0))


def test_mimic_chooses_the_most_different_member_for_good():
    members = (0, 2, 3, 5)
    mimic = Mimic(warm_up=3)
    line = np.random.default_rng(1).normal(size=30)
    line /= np.linalg.norm(line)
    place = {0: 0.5, 2: -0.7, 3: 3.0, 5: 1.0}
    noise = np.random.default_rng(2)

    def rows(scale=1.0):
        return torch.tensor(np.array([scale * place[one] * line + 0.05 * noise.normal(size=30) for one in members]))

    for step in range(3):
        honest = rows()
        assert torch.equal(mimic(context(honest, step, members=members)), honest[0]), "the first during the warm-up"
    honest = rows()
    assert torch.equal(mimic(context(honest, 3, members=members)), honest[2])
    others = rows(-0.1)
    others[0] *= 100
    assert torch.equal(mimic(context(others, 4, members=members)), others[2]), "chosen once"
    assert torch.equal(mimic(context(honest[:2], 5, members=(0, 2))), honest[0]), "the chosen one is unknown"


@pytest.mark.parametrize(("given", "steps", "chooses"), [(None, 3, 0), (None, 50, 8), (None, 9000, 100), (20, 50, 20)])
def test_mimic_chooses_early_in_a_short_run_unless_told_otherwise(given, steps, chooses):
    mimic, honest = Mimic(given), torch.tensor([[0.0], [1.0], [9.0]])
    copied = [mimic(replace(context(honest, step), steps=steps)).item() for step in range(chooses + 1)]
    assert copied == [0] * chooses + [9]


@pytest.mark.parametrize("b", [1, 2, 4])
def test_fan_is_orthogonal_and_adds_up_against_the_honest_mean(b):
    honest = random(length=5000)
    mean = honest.mean(dim=0)
    pulls = torch.stack([fan(replace(context(honest), byzantine=b, rank=rank), 1) - mean for rank in range(b)])
    assert torch.allclose(torch.cosine_similarity(pulls[:, None], pulls, dim=2), torch.eye(b), atol=0.05)
    assert torch.cosine_similarity(pulls.sum(dim=0), mean, dim=0) < -0.99


def test_mimic_learns_the_direction_of_the_largest_differences():
    mimic = Mimic(warm_up=100)
    generator = np.random.default_rng(0)
    scales = np.array([1.0] * 11 + [3.0])
    differences = []
    for step in range(60):
        honest = generator.normal(size=(10, 12)) * scales
        differences.append(honest - honest.mean(axis=0))
        mimic(context(torch.tensor(honest), step))
    covariance = sum(one.T @ one for one in differences)
    principal = np.linalg.eigh(covariance)[1][:, -1]
    assert abs(mimic._direction.numpy() @ principal) > 0.95
    alike = Mimic(warm_up=1)
    for step in range(3):
        assert alike(context(torch.ones(4, 5), step)).tolist() == [1.0] * 5, "no differences to learn from"


def test_random_vectors_ignore_the_honest_ones():
    false = gaussian(torch.zeros(3, 40_000), seeded(), 200)
    assert false.std().item() == pytest.approx(200, rel=0.02)
    assert abs(false.mean().item()) < 5
    assert torch.equal(gaussian(torch.ones(3, 40_000), seeded(), 200), false)
    assert not torch.equal(gaussian(torch.ones(3, 40_000), seeded(1), 200), false)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_huge_is_finite_in_every_dtype(dtype):
    false = constant(HONEST.to(dtype), 1e30)
    assert false.isfinite().all()
    assert false[0].item() == pytest.approx(min(1e30, torch.finfo(dtype).max), rel=0.01)


def test_stale_repeats_the_own_vector_of_each_exchange():
    stale = Stale(2)
    own = {(step, exchange): torch.full((2,), 10.0 * step + exchange) for step in range(5) for exchange in range(2)}
    for (step, exchange), vector in own.items():
        false = stale(context(vector[None], own=vector, slot=Slot(step, exchange)))
        assert torch.equal(false, own[max(0, step - 2), exchange])
        false.zero_()
        later = torch.full((2,), -1.0)
        false = stale(context(vector[None], own=later, slot=Slot(step, exchange, 1)))
        assert torch.equal(false, own[max(0, step - 2), exchange]), "sub-rounds repeat the first"
    assert stale(context(HONEST, own=HONEST[0], slot=Slot(9, 7, 1))).tolist() == [1, 0]
