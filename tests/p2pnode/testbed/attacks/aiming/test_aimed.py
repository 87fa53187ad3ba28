"""The attack `aimed` pulls where its parameters say, and its text gives these parameters back."""

from dataclasses import replace
from random import Random

import pytest
import torch

from p2pnode.errors import ConfigError
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.aiming.aims import DIRECTIONS, GOALS, NAMED_AIMS, Aim
from p2pnode.testbed.attacks.registry import parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext, unit
from tests.raising import raises

ROUNDS = torch.randn(9, 4, 50, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
MEANS = ROUNDS.mean(1)


def pulls(text, rounds=ROUNDS, centre=None, rank=0, **known):
    """Returns the false vector of each round, less the honest mean."""
    attack, shift = strategy_of(parse(text)).compute, 0 if centre is None else centre
    first = AttackContext(
        rounds[0], (0, 1, 2, 3), Slot(0), 6, 2, 2, "mean", torch.Generator(), centre=centre, rank=rank
    )
    falses = [
        attack(replace(first, honest=honest + shift, slot=Slot(step), **known)) for step, honest in enumerate(rounds)
    ]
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


@pytest.mark.parametrize(("text", "rank"), [("sink", 1), ("low-rank", 2), ("aimed=wave=1+wavelength=17", 2)])
def test_lasting_pull_never_turns_and_has_a_low_rank_in_any_matrix(text, rank):
    found = pulls(text)
    assert torch.cosine_similarity(found, found[:1]).min() > 0.9999
    for matrix in (found[0, 3:45].view(6, 7), found[0, 20:].view(10, 3)):
        assert torch.linalg.matrix_rank(matrix, rtol=1e-6) == rank


def test_wave_repeats_after_its_length_and_mixes_with_a_constant():
    found = pulls("aimed=wave=1+wavelength=2+constant=-1")[0]
    assert torch.allclose(unit(found), unit(found.new_tensor([0, -1] * 25)))


def test_slow_pull_is_never_the_farthest_vector():
    assert (pulls("slow-pull").norm(dim=1) < (ROUNDS - MEANS[:, None]).norm(dim=2).amax(1)).all()


def test_signs_have_the_direction_of_poisoned_fl():
    assert torch.cosine_similarity(pulls("aimed=signs=1"), pulls("poisoned-fl") + MEANS).min() > 0.9999


def test_period_turns_the_pull_round_and_a_pause_sends_the_honest_mean():
    factors = torch.tensor([1, 1, 0, -1, -1, 0, 1, 1, 0])[:, None]
    assert torch.allclose(pulls("aimed=spread=1+period=3+pause=1"), factors * pulls("aimed=spread=1"))


@pytest.mark.parametrize("name", sorted(NAMED_AIMS.keys() - {"frame", "climb"}))
def test_blind_attacker_takes_the_length_of_its_own_update(name):
    own = ROUNDS[:, :1].expand(-1, 3, -1)
    assert float(pulls(name, own)[1].norm()) == pytest.approx(NAMED_AIMS[name][0].reach * float(own[1, 0].norm()))


@pytest.mark.parametrize(("timing", "attacked"), [("start=0.5+pause=2", [4, 5, 8]), ("start=1+pause=4", [8])])
def test_late_attacker_counts_its_pauses_from_its_start(timing, attacked):
    assert pulls(f"aimed=side=1+{timing}", steps=9).any(1).nonzero()[:, 0].tolist() == attacked


def test_flat_pull_avoids_the_weights_with_large_stated_sizes():
    sizes = torch.linspace(0, 3, 50)
    flat = pulls("aimed=side=1+flat=2", gradient_sizes=lambda: sizes)[3]
    assert torch.allclose(unit(flat), unit(pulls("aimed=side=1")[3] / (1 + 2 * sizes**2)))


def test_without_stated_sizes_a_flat_pull_avoids_the_weights_that_move_most():
    rounds = ROUNDS * torch.tensor([30] * 5 + [1] * 45)
    plain, flat = (pulls(f"aimed=side=1+flat={flat}", rounds, gradient_sizes=lambda: None)[8] for flat in (0, 1))
    assert flat[:5].norm() < 0.1 * plain[:5].norm()


def test_pull_aside_has_no_part_along_the_honest_move_or_the_momentum():
    measured = torch.stack([MEANS[2], 0.9 * MEANS[0] + MEANS[1]])
    assert (measured @ pulls("aimed=target=1")[2]).abs().min() > 0.1
    assert (measured @ pulls("aimed=target=1+aside=1")[2]).abs().max() < 1e-9


@pytest.mark.parametrize("are_models", [False, True])
def test_undefended_model_ends_at_the_same_bad_model_wherever_it_starts(are_models):
    def end(model):
        attack = strategy_of(parse("aimed=target=1+reach=4")).compute
        for step in range(150):
            centre, known = (model, None) if are_models else (0 * model, model)
            honest = centre + 0.002 * (ROUNDS[0] - MEANS[0])
            context = AttackContext(honest, (0, 1, 2, 3), Slot(step), 5, 1, 1, "mean", torch.Generator(), None, centre)
            model = model + attack(replace(context, are_models=are_models, model=known)) - centre
        return model

    assert (end(MEANS[1]) - end(-MEANS[1])).norm() < 0.05 * MEANS[1].norm() < 0.1 * end(MEANS[1]).norm()


@pytest.mark.parametrize("peers", [0, 3])
@pytest.mark.parametrize(
    ("goal", "stepped", "sign"),
    [("climb", True, 1), ("climb", False, -1), ("negate", True, -1), ("mislabel", True, 1), ("mislabel", False, 1)],
)
def test_trained_pull_begins_at_the_mean_of_the_peers_alone(goal, stepped, sign, peers):
    centre, own, others = torch.arange(50.0).double(), ROUNDS[0, 0], ROUNDS[0, 1:]
    rows = centre + ROUNDS[0, : 1 + peers]
    context = AttackContext(rows, (), Slot(0), 5, 1, 1, "mean", torch.Generator(), rows[0], centre, stepped=stepped)
    context = replace(context, are_models=True)
    false = strategy_of(parse(f"aimed=trained=1+goal={goal}+reach=2")).compute(context) - centre
    alone = (0, 100 * own.norm()) if stepped else (own, own.norm())
    mean, radius = (others.mean(0), (others - others.mean(0)).norm(dim=1).max()) if peers else alone
    assert torch.allclose(false, mean + 2 * radius * sign * unit(own))


@pytest.mark.parametrize("stepped", [False, True])
def test_under_masks_a_resting_attacker_sends_zeros_and_any_reach_attacks(stepped):
    own = MEANS[0]
    context = AttackContext(own[None], (), Slot(0), 5, 1, 1, "mean", torch.Generator(), own, 0 * own, stepped=stepped)
    attack = strategy_of(parse("aimed=trained=1+goal=negate+reach=0.5+pause=1")).compute
    assert torch.allclose(unit(attack(context)), -unit(own))
    assert not attack(replace(context, slot=Slot(2))).any()


def test_under_masks_a_trained_pull_hides_from_the_last_move_of_the_common_model():
    attack, own = strategy_of(parse("aimed=trained=1+aside=1")).compute, MEANS[0]
    first = AttackContext(own[None], (), Slot(0), 5, 1, 1, "mean", torch.Generator(), own, 0 * own, model=MEANS[1])
    assert torch.allclose(unit(attack(first)), unit(own))
    assert torch.allclose(unit(attack(replace(first, slot=Slot(1), model=MEANS[1] + MEANS[2]))), aside(own, 2))


def test_text_of_any_aim_gives_it_back():
    random = Random(0)
    for _ in range(200):
        weights = {name: round(random.uniform(-1, 1), 2) or 1.0 for name in random.sample(DIRECTIONS, 3)}
        aim = Aim(
            **weights, reach=round(random.uniform(0, 30), 2), period=random.randrange(3), pause=random.randrange(3)
        )
        assert parse(str(aim)).aim == aim
        rows, start = random.choice(["own", "all", random.randint(1, 100_000)]), round(random.random(), 2)
        aim = replace(aim, trained=1, goal=random.choice(GOALS), rows=rows, start=start)
        assert parse(str(aim)).aim == aim


def test_any_text_is_an_aim_or_gets_a_remedy():
    random, parts = Random(0), [*DIRECTIONS, "reach", "period", "pause", *"===+++- .019e", "nan", "inf", "١", "_"]
    parts += ["trained=1+", "goal=", "optimizer=", "rows=", "rate=", "start=", "adam", "all", *GOALS]
    for _ in range(4000):
        try:
            aim = parse("aimed=" + "".join(random.choices(parts, k=random.randrange(8)))).aim
        except ConfigError as error:
            assert error.remedy  # noqa: PT017  most texts are refused, but not all
        else:
            assert parse(str(aim)).aim == aim


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("constant=1+wavelength=9", "no effect without a wave"),
        ("", "no direction"),
        ("reach=2+last=0", "no direction"),
        ("lats=1", "'lats' is no parameter"),
        ("last=1+last=2", "'last' is given twice"),
        ("last", "'' is no value of last"),
        ("last=nan", "'nan' is no value of last"),
        ("last=1+reach=-1", "'-1' is no value of reach"),
        ("last=1+period=1.5", "'1.5' is no value of period"),
        ("last=1+start=2", "a number from 0 to 1"),
        ("trained=1+rows=0", "own or all or opponent or a whole number from 1"),
        ("trained=1+goal=1", "climb or negate or mislabel"),
        ("last=1+optimizer=adam", "optimizer has no effect"),
    ],
)
def test_wrong_parameters_are_refused(text, reason):
    with raises("attack.invalid-parameter", match=reason):
        parse(f"aimed={text}")


@pytest.mark.parametrize(("even", "power"), [(1, 0), (0.5, 0.5), (-1, 2)])
def test_even_raises_each_number_to_a_power(even, power):
    expected = unit(WAYS["site"].sign() * WAYS["site"].abs() ** power)
    torch.testing.assert_close(unit(pulls(f"aimed=site=1+even={even}")[2]), expected)


def test_quiet_avoids_the_weights_that_move():
    expected = unit(WAYS["site"] / (1 + MEANS[2].square() / MEANS[2].square().mean()))
    torch.testing.assert_close(unit(pulls("aimed=site=1+quiet=1")[2]), expected)


def test_steady_attacker_pulls_along_the_sum_of_its_moves():
    attack = strategy_of(parse("aimed=trained=1+steady=0.5")).compute
    for step, rows in enumerate(ROUNDS[:2]):
        false = attack(AttackContext(rows, (0, 1, 2, 3), Slot(step), 4, 1, 1, "mean", torch.Generator(), own=rows[0]))
    torch.testing.assert_close(unit(false - rows[1:].mean(0)), unit(unit(rows[0]) + 0.5 * unit(ROUNDS[0, 0])))


def pulls_beside(text, models, rounds=ROUNDS, **known):
    """As `pulls`, but with a model for each round."""
    attack = strategy_of(parse(text)).compute
    first = AttackContext(rounds[0], (0, 1, 2, 3), Slot(0), 5, 1, 1, "mean", torch.Generator(), **known)
    contexts = (replace(first, honest=rounds[step], model=one, slot=Slot(step)) for step, one in enumerate(models))
    return torch.stack([attack(context) - context.honest.mean(0) for context in contexts])


MODELS = 1 + MEANS.cumsum(0)

WAYS_OF_MODEL = {"grow": MODELS[-1], "way": MODELS[-1] - MODELS.mean(0), "span=1+way": MEANS[-1]}


@pytest.mark.parametrize("name", WAYS_OF_MODEL)
def test_pull_opposes_the_weights_or_the_way_of_the_model(name):
    found = pulls_beside(f"aimed={name}=-1", MODELS)[-1]
    assert torch.cosine_similarity(found, WAYS_OF_MODEL[name], dim=0) < (-0.7 if "span" in name else -0.9999)


@pytest.mark.parametrize(("name", "avoided"), [("level", "grow"), ("across", "way")])
def test_pull_keeps_a_right_angle_to_the_weights_or_the_way(name, avoided):
    found = pulls_beside(f"aimed=constant=1+{avoided}=1+{name}=1", MODELS)[-1]
    assert abs(found @ WAYS_OF_MODEL[avoided]) < 1e-9 < found.norm()


def test_white_pull_keeps_to_the_inputs_along_which_the_honest_updates_vary():
    steady = 9 * torch.randn(4, 50, generator=torch.Generator().manual_seed(1))
    rounds = steady + ROUNDS * (torch.arange(50) % 10 < 3)
    found = pulls_beside("aimed=constant=1+white=1", MODELS, rounds, shapes=((5, 10),))[-1].view(5, 10)
    assert found[:, 3:].abs().max() < 1e-6 < found[:, :3].min()


@pytest.mark.parametrize(("given", "site"), [(0, 0), (2, 2), (7, 3)])
def test_rival_is_the_chosen_opponent(given, site):
    assert torch.allclose(unit(pulls(f"aimed=rival=-1+opponent={given}")[0]), unit(MEANS[0] - ROUNDS[0, site]))


@pytest.mark.parametrize("text", ["grow=1+span=5", "grow=1+opponent=1", "trained=1+opponent=1"])
def test_span_or_opponent_without_an_effect_is_refused(text):
    with raises("attack.invalid-parameter", match="has no effect without"):
        Aim.parse(text)
