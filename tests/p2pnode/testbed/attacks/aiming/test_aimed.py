"""The attack `aimed` pulls where its parameters say, and its text gives these parameters back."""

from dataclasses import replace
from random import Random

import pytest
import torch

from p2pnode.errors import ConfigError
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.aiming.aims import DIRECTIONS, NAMED_AIMS, Aim
from p2pnode.testbed.attacks.registry import parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext, unit
from tests.raising import raises

ROUNDS = torch.randn(9, 4, 50, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
MEANS = ROUNDS.mean(1)


def pulls(text, rounds=ROUNDS, centre=None, rank=0):
    """Returns the false vector of each round, less the honest mean."""
    attack, shift = strategy_of(parse(text)).compute, 0 if centre is None else centre
    first = AttackContext(
        rounds[0], (0, 1, 2, 3), Slot(0), 6, 2, 2, "mean", torch.Generator(), centre=centre, rank=rank
    )
    falses = [attack(replace(first, honest=honest + shift, slot=Slot(step))) for step, honest in enumerate(rounds)]
    return torch.stack(falses) - shift - rounds.mean(1)


def aside(way, step):
    return unit(way - MEANS[step] * (way @ MEANS[step]) / (MEANS[step] @ MEANS[step]))


DISTANCES = (ROUNDS[2] - MEANS[2]).norm(dim=1)

WAYS = {
    "mean": unit(MEANS[2]),
    "last": aside(MEANS[1], 2),
    "earlier": aside(MEANS[0], 2),
    "momentum": aside(0.9 * MEANS[0] + MEANS[1], 2),
    "spread": aside(ROUNDS[2].std(0), 2),
    "site": aside(ROUNDS[2, DISTANCES.argmax()] - MEANS[2], 2),
    "large": aside(MEANS[2] * (MEANS[2].abs() >= MEANS[2].abs().topk(5).values[-1]), 2),
}


@pytest.mark.long
@pytest.mark.parametrize("centre", [None, torch.arange(50.0)], ids=["gradients", "models"])
@pytest.mark.parametrize("name", WAYS)
def test_each_direction_is_mixed_in_by_its_weight(name, centre):
    other = "spread" if name == "mean" else "mean"
    found = pulls(f"aimed={name}=-2+{other}=1+reach=3", centre=centre)[2]
    assert torch.allclose(found, 3 * DISTANCES.max() * unit(WAYS[other] - 2 * WAYS[name]))


def test_side_stays_and_noise_differs_between_rounds_and_colluders():
    sides, noises, others = pulls("aimed=side=1"), pulls("noise"), pulls("noise", rank=1)
    assert torch.cosine_similarity(sides[:-1], sides[1:]).min() > 0.9
    assert torch.cosine_similarity(noises[:-1], noises[1:]).abs().max() < 0.5
    assert torch.cosine_similarity(noises, others).abs().max() < 0.5


def test_period_turns_the_pull_round_and_a_pause_sends_the_honest_mean():
    factors = torch.tensor([1, 1, 0, -1, -1, 0, 1, 1, 0])[:, None]
    assert torch.allclose(pulls("aimed=spread=1+period=3+pause=1"), factors * pulls("aimed=spread=1"))


@pytest.mark.parametrize("name", sorted(NAMED_AIMS.keys() - {"frame"}))
def test_blind_attacker_takes_the_length_of_its_own_update(name):
    own = ROUNDS[:, :1].expand(-1, 3, -1)
    assert float(pulls(name, own)[1].norm()) == pytest.approx(1.3 * float(own[1, 0].norm()))


def test_text_of_any_aim_gives_it_back():
    random = Random(0)
    for _ in range(200):
        weights = {name: round(random.uniform(-1, 1), 2) or 1.0 for name in random.sample(DIRECTIONS, 3)}
        aim = Aim(
            **weights, reach=round(random.uniform(0, 30), 2), period=random.randrange(3), pause=random.randrange(3)
        )
        assert parse(str(aim)).aim == aim


def test_any_text_is_an_aim_or_gets_a_remedy():
    random, parts = Random(0), [*DIRECTIONS, "reach", "period", "pause", *"===+++- .019e", "nan", "inf", "١", "_"]
    for _ in range(2000):
        try:
            aim = parse("aimed=" + "".join(random.choices(parts, k=random.randrange(8)))).aim
        except ConfigError as error:
            assert error.remedy  # noqa: PT017  most texts are refused, but not all
        else:
            assert parse(str(aim)).aim == aim


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "no direction"),
        ("reach=2+last=0", "no direction"),
        ("lats=1", "'lats' is no parameter"),
        ("last=1+last=2", "'last' is given twice"),
        ("last", "'' is no value of last"),
        ("last=nan", "'nan' is no value of last"),
        ("last=1+reach=-1", "'-1' is no value of reach"),
        ("last=1+period=1.5", "'1.5' is no value of period"),
    ],
)
def test_wrong_parameters_are_refused(text, reason):
    with raises("attack.invalid-parameter", match=reason):
        parse(f"aimed={text}")
