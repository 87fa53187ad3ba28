"""The judges lower the pulls that can do harm, and leave honest sites their say."""

import math
from functools import cache

import numpy as np
import pytest

from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages.fold import ROWS, Fold
from p2pnode.defence.stages.judge import HEAD_START, NOISE_ROUNDS, Judge
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.payload import Claim
from tests.p2pnode.defence.network import (
    FLAT,
    LENGTH,
    SHAPE,
    SIGNAL,
    STEEP,
    UNFELT,
    Network,
    direction,
    pulling,
    spread,
    unit,
)

SIZES_OF_NETWORKS = [(5, 1), *(pytest.param(*one, marks=pytest.mark.long) for one in [(4, 1), (7, 2)])]


def known_loss(*values, reason):
    """The rule does not give this guarantee. The case fails once it does, so that the mark goes."""
    return pytest.param(*values, marks=pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason))


def with_and_without_judges(rounds, change, *size, **options):
    return (Network(*size, judged=judged, **options).run(rounds, change) for judged in (True, False))


def assert_only_the_liars_are_lowered(network, cause):
    assert network.causes == dict.fromkeys(range(network.liars), cause)
    assert network.factors[: network.liars].max() < 0.5


def flat_noise(mean, network):
    return FLAT * network.random.normal(size=LENGTH)


@pytest.mark.parametrize(("n", "f"), SIZES_OF_NETWORKS)
def test_length_lowers_noise_where_the_loss_is_flat(n, f):
    assert_only_the_liars_are_lowered(Network(n, f).run(30, pulling(flat_noise)), "length")


@pytest.mark.parametrize(("n", "f"), [(5, 1), (4, 1)])
def test_work_lowers_a_steady_pull_that_no_judge_feels(n, f):
    harm = direction(UNFELT)
    judged, unjudged = with_and_without_judges(100, pulling(harm), n, f)
    assert_only_the_liars_are_lowered(judged, "work")
    assert judged.model.vector @ harm < 0.75 * unjudged.model.vector @ harm


@pytest.mark.parametrize("n", [4, 5])
def test_sway_lowers_a_pull_against_the_aggregate(n):
    def change(rows, network):
        spread(rows, network, signal=0.1)
        rows[1:] += rows[0] - rows[1:].mean(axis=0)  # Most of the honest mean is noise.
        rows[1:] -= 0.7 * rows[0]
        pulling(lambda mean, _: -mean)(rows, network)

    judged, unjudged = with_and_without_judges(30, change, n)
    assert judged.causes == {0: "sway"}
    assert judged.model.vector @ SIGNAL > 1.1 * unjudged.model.vector @ SIGNAL


@pytest.mark.long
@pytest.mark.parametrize(("n", "f"), SIZES_OF_NETWORKS)
def test_drift_lowers_a_steady_pull_that_the_others_hold_after_its_head_start(n, f):
    network, change = Network(n, f, unlike=0), pulling(direction(STEEP), 0.7)
    assert network.run(HEAD_START // 2, change).factors.min() > 0.7
    assert network.run(4 * HEAD_START, change).causes == dict.fromkeys(range(f), "drift")


@pytest.mark.parametrize(("n", "f"), [*SIZES_OF_NETWORKS, pytest.param(16, 5, marks=pytest.mark.long)])
@pytest.mark.parametrize("unlike", [0, 1])
def test_honest_sites_keep_their_weights_although_liars_accuse_them(n, f, unlike):
    network = Network(n, f, unlike=unlike)
    assert network.lowest_factors(60).min() > 0.8
    assert network.causes == {}


@pytest.mark.parametrize(("n", "f"), SIZES_OF_NETWORKS)
def test_site_teaches_a_feature_that_no_other_site_has(n, f):
    own = np.arange(LENGTH) % SHAPE[1] == SHAPE[1] - 1
    network = Network(n, f)
    network.curvatures[-1] += own
    assert network.run(100).factors[-1] > 0.5
    assert np.linalg.norm(own * (network.model.vector - network.optima[-1])) < 0.3 * np.linalg.norm(own)


@pytest.mark.parametrize(("n", "f"), SIZES_OF_NETWORKS)
@pytest.mark.parametrize("speed", [0.1, 0.5])
def test_slow_site_keeps_its_weight(n, f, speed):
    def change(rows, network):
        rows[-1] *= speed

    network = Network(n, f)
    assert network.run(20, change).lowest_factors(40, change).min() > 0.8
    assert network.causes == {}


@pytest.mark.long
@pytest.mark.parametrize("reach", [1, 3, 100])
def test_site_that_an_attacker_opposes_keeps_the_force_of_a_usual_member(reach):
    """A member's force is its share of the aggregate times its distance from it."""
    network = Network(unlike=1)
    attack = pulling(lambda mean, network: STEEP * (network.optima[1:].mean(axis=0) - network.optima[1]), reach)
    forces = [[one.share * one.distance for one in network.run(1, attack).contributions.values()] for _ in range(300)]
    for attacker, victim, *others in np.reshape(forces, (-1, 50, 5)).mean(axis=1):
        assert victim > 0.9 * np.median(others)
        assert attacker < 1.5 * victim


@pytest.mark.long
@pytest.mark.parametrize(
    ("where", "kept"),
    [(UNFELT, 0.5), (FLAT, 0.33), known_loss(FLAT, 0.5, reason="Noise where the others are flat counts as length.")],
)
def test_site_that_alone_gets_new_data_is_not_lowered_for_good(where, kept):
    network, new = Network(liars=0).run(100), where & (np.arange(LENGTH) % 16 < 4)
    network.curvatures[0, new] = 1
    network.optima[0, new] += 2
    assert network.run(300).lowest_factors(20)[0] > kept
    assert np.linalg.norm(new * (network.model.vector - network.optima[0])) < 0.5 * np.linalg.norm(new)


@pytest.mark.parametrize(
    ("signal", "noise"),
    [
        (0, 0.1),
        (0, 3),
        (0.3, 0.3),
        (0.6, 0.3),
        known_loss(0.9, 0.3, reason="A site that leads the way does much work."),
    ],
)
def test_site_with_another_rate_or_larger_batches_keeps_its_weight(signal, noise):
    def change(rows, network):
        spread(rows, network)
        rows[0] = signal * SIGNAL + noise * rows[0]

    assert Network(liars=0).lowest_factors(30, change).min() > 0.9


def test_colluders_share_the_room_that_one_of_them_has_alone():
    alone, together = (Network(7, 2, liars=liars).run(20, pulling(direction(FLAT), 0.15)) for liars in (1, 2))
    assert alone.causes == {}
    assert together.causes.keys() == {0, 1}


@pytest.mark.long
@pytest.mark.parametrize("where", [FLAT, UNFELT], ids=["flat", "unfelt"])
def test_bursts_gain_nothing_over_a_steady_pull(where):
    def harm(burst, pause):
        def change(rows, network):
            if network.step % (burst + pause) < burst:
                pulling(direction(where), 3)(rows, network)

        return Network().run(120, change).model.vector @ direction(where)

    assert max(harm(3, 9), harm(20, 20)) < harm(1, 0)


@pytest.mark.parametrize("hops", [False, True])
def test_attacker_cannot_spend_its_length_on_single_weights_where_the_loss_is_flat(hops):
    change = pulling(lambda _, network: np.arange(LENGTH) == FLAT.argmax() + hops * SHAPE[1] * network.step)
    calm = Network(liars=0).run(10).model.vector[FLAT].sum()
    ours, plain = (Network(rule=rule).run(10, change).model.vector[FLAT].sum() for rule in (None, "huber-mean"))
    assert ours - calm < 0.4 * (plain - calm)


def test_member_that_stops_its_attack_gets_its_weight_back():
    network = Network().run(30, pulling(flat_noise))
    assert network.factors[0] < 0.5 < 0.9 < network.run(40).factors[0]


def test_absence_changes_no_opinion():
    network = Network().run(30, pulling(direction(FLAT)))
    before = network.factors[0]
    assert network.run(30, absent=[0]).factors[0] == before < 0.5


def test_colluders_are_lowered_although_an_honest_member_is_absent():
    assert Network(7, 2).run(20, pulling(direction(FLAT)), absent=[6]).causes.keys() == {0, 1}


@pytest.mark.parametrize("samples", [[10**9, 1, 1, 1, 1], [10**9, 1000, 100, 100, 100], [10**6, 200, 100, 100, 50]])
def test_false_number_of_samples_hides_no_attack_and_frames_no_large_site(samples):
    network = Network(average_samples=100.0).run(100, pulling(direction(UNFELT), 3), samples=samples)
    assert network.causes == {0: "work"}


@pytest.mark.long
@pytest.mark.parametrize("reach", [0.3, pytest.param(3, marks=pytest.mark.nightly)])
def test_steady_pull_moves_the_model_no_faster_than_noise_whatever_its_reach(reach):
    """Noise takes the model twice as far in four times the rounds, and an unchecked pull four times as far."""
    network, harm = Network(), direction(UNFELT)
    early = network.run(300, pulling(harm, reach)).model.vector @ harm
    assert network.run(900, pulling(harm, reach)).model.vector @ harm < 2.7 * early


def test_pull_at_a_right_angle_to_the_last_moves_is_lowered_too():
    def aside(mean, network):
        way = unit(network.model.momentum[:LENGTH])
        return direction(UNFELT) - way * (way @ direction(UNFELT))

    assert Network().run(100, pulling(aside)).factors[0] < 0.5


def test_new_judge_accuses_nobody_and_clears_nobody():
    network = Network(7, 2, liars=1).run(30, pulling(direction(FLAT)))
    assert not network.start_judge(6).opinions().any()
    assert network.factors[0] < 0.5 < 0.8 < network.factors[1:].min()


def test_rounds_of_equal_updates_give_nobody_a_lasting_credit():
    network = Network().run(3, pulling(direction(STEEP), 0)).run(5, lambda rows, _: np.copyto(rows, rows[0]))
    assert network.run(100, pulling(direction(UNFELT))).factors[0] < 0.5


def test_restored_judges_go_on_like_the_others():
    attack, (steady, restarted) = pulling(direction(FLAT + UNFELT)), (Network(), Network())
    for rounds in (0, 2, NOISE_ROUNDS // 2 + 1, NOISE_ROUNDS):
        for member, old in [*restarted.judges.items()]:
            restarted.start_judge(member).restore({name: one.copy() for name, one in old.state().items()})
        for _ in range(rounds):
            stated = [[*one.opinions(range(5)).values()] for one in (steady, restarted)]
            assert np.array_equal(*stated)
            steady.run(1, attack), restarted.run(1, attack)
    assert steady.factors[0] < 1
    assert steady.model.vector.tobytes() == restarted.model.vector.tobytes()


def test_state_follows_the_names_through_a_change_of_members():
    """Member f leaves and x joins. Both are absent afterwards, so the other members must get the same opinions."""
    attack, old = pulling(direction(FLAT + UNFELT)), Network(6, names="abcdef")
    old.run(20, attack)
    new, places = Network(6, names="xdaecb", liars=0), [2, 5, 4, 1, 3]
    moved = new.start_judge(5)
    moved.restore(old.judges[1].state())
    new.model.judges[:], new.model.cap, old.model.cap = [moved], None, None
    for step in range(20, 20 + NOISE_ROUNDS):
        before = old.judges[1].opinions()
        assert moved.opinions()[places].tolist() == before[:5].tolist()
        assert moved.opinions()[0] == 0 < before[0]
        rows = 0.05 * np.sqrt(old.curvatures[:5]) * old.random.normal(size=(5, LENGTH))
        attack(rows, old)
        for network, members in ((old, range(5)), (new, places)):
            network.model.advance(
                step, {i: old.model.format.encode(row, Claim()) for i, row in zip(members, rows, strict=True)}
            )


def test_judge_ignores_the_state_of_a_model_with_other_shapes():
    judge = Judge(Fold([(3, 5)], b"a"), "01234", 1)
    judge.restore(Network().run(20, pulling(flat_noise)).judges[1].state())
    assert not judge.opinions().any()


def judged_model(shapes, n, f, steps, **options):
    recipe = build_recipe("consensus", Committee(n, f), **{"codec": "float32"} | options)
    training = Training(steps=steps, local_batch=1, momentum=0.9, lr=1.0, average_samples=1.0)
    model = first_model(np.zeros(sum(map(np.prod, shapes), 0).astype(int), np.float32), recipe, training, f)
    model.judges += (Judge(Fold(shapes, bytes([me])), [*map(str, range(n))], me) for me in range(n))
    return model


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 30))])
def test_any_valid_updates_leave_all_state_finite_and_give_no_warning(seed):
    random, f, shapes = np.random.default_rng(seed), 1 + seed % 2, [(ROWS + 3, 5), (), (2, 9), (7,)]
    n, rule = 3 * f + 1, ["", "arc+", "clip=1+"][seed % 3] + "judged-huber"
    model, form = judged_model(shapes, n, f, 30, rule=rule, codec=[*CODECS][seed % len(CODECS)]), SizeFormat(shapes)
    sizes = [0, *10.0 ** random.choice([-45, -38, -30, -20, -10, 0, 0, 11, 20, 38], random.integers(1, 4))]
    for step in range(30):
        rows = random.uniform(-3, 3, (n, len(model.vector))) * random.choice(sizes, (n, 1))
        rows[:, : random.choice([0, 0, 5 * ROWS + 15])] *= random.choice([0, 1e-20])
        rows[: random.integers(n + 1)] = rows[-1] * random.integers(-1, 2)
        present = random.permutation(n)[random.integers(f + 1) :].tolist()
        claims = [Claim(int(random.integers(9)), int(random.choice([0, 1, 10**18]))) for _ in rows]
        sent = {member: model.format.encode(rows[member].astype(np.float32), claims[member]) for member in present}
        assert all(map(model.format.is_valid, sent.values()))
        codes = random.choice(np.uint8([0, 1, 170, 255]), (n, form.nbytes))
        stated = Statements(form.parts, dict(enumerate(codes))) if seed % 4 > 1 else None
        model.advance(step, sent, stated, {member: model.judges[member].opinions() for member in sent})
        of_judges = [array for judge in model.judges for array in judge._arrays().values()]
        assert all(np.isfinite(one).all() for one in (model.vector, model.cap.table, model.accounts.table, *of_judges))


@cache
def at_rest(length, rounds, judged):
    """Returns the final model of five unlike sites without noise, and the sum of their losses."""
    model, random = judged_model([(length,)], 5, 1, 10**6), np.random.default_rng(0)
    optima, curvatures = random.normal(3, 1, (5, length)), random.uniform(0.02, 0.3, (5, length))
    for step in range(rounds):
        rows = curvatures * (optima - model.vector)
        sent = {member: model.format.encode(row, Claim()) for member, row in enumerate(rows)}
        model.advance(step, sent, None, {me: one.opinions() for me, one in enumerate(model.judges) if judged})
    return model.vector, np.sum(curvatures * (optima - model.vector) ** 2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("length", "rounds"),
    [
        (100, 100),
        (10, 100),
        (2000, 350),
    ],
)
def test_unlike_sites_of_a_model_that_comes_to_rest_get_the_model_without_judges(length, rounds):
    assert at_rest(length, rounds, True)[0] == pytest.approx(at_rest(length, rounds, False)[0], abs=0.01)


@pytest.mark.long
@pytest.mark.parametrize(
    ("length", "rounds", "most"), [(1, 100, 1.01), (3, 100, 1.03), (10, 100, 1.01), (30, 100, 1.01), (2000, 350, 1.01)]
)
def test_judges_add_little_to_the_loss_of_unlike_sites_at_rest(length, rounds, most):
    assert at_rest(length, rounds, True)[1] < most * at_rest(length, rounds, False)[1]


@pytest.mark.long
@pytest.mark.parametrize("length", [1, 2, 3, 10, 30])
@pytest.mark.parametrize(("n", "f"), [(4, 1), (7, 2)])
def test_unlike_sites_of_a_tiny_model_keep_their_weights(length, n, f):
    for random in map(np.random.default_rng, range(3)):
        model, optima = judged_model([(length,)], n, f, 30), random.normal(3, 1, (n, length))
        for step in range(30):
            rows = 0.2 * random.normal(optima - model.vector, 0.1)
            sent = {member: model.format.encode(row, Claim()) for member, row in enumerate(rows)}
            model.advance(step, sent, None, {me: one.opinions() for me, one in enumerate(model.judges)})
        assert model.accounts.lowered() == {}


def test_site_that_comes_only_to_every_third_round_keeps_its_weight():
    network = Network(liars=0)
    assert np.min([network.run(1, absent=[0] * (step % 3 > 0)).factors for step in range(90)]) > 0.7


def test_unlike_site_that_joins_a_trained_model_keeps_most_of_its_weight():
    assert Network(liars=0, unlike=1).run(80, absent=[0]).lowest_factors(40).min() > 0.5


def test_site_with_a_quarter_of_the_batch_keeps_most_of_its_weight():
    def change(rows, network):
        rows[0] += 0.05 * np.sqrt(3 * network.curvatures[0]) * network.random.normal(size=LENGTH)

    assert Network(liars=0).lowest_factors(60, change).min() > 0.5


def test_new_data_at_all_sites_lower_nobody():
    network = Network(liars=0).run(50)
    network.optima += 3 * network.random.normal(size=LENGTH)
    assert network.lowest_factors(40).min() > 0.7


def test_sudden_fall_of_the_learning_rate_lowers_nobody():
    assert Network(liars=0).run(50).lowest_factors(40, lambda rows, _: np.multiply(rows, 0.01, out=rows)).min() > 0.7


@pytest.mark.long
def test_minority_of_alike_sites_keeps_most_of_its_weight():
    network = Network(7, 2, liars=0)
    network.optima[:2] += network.random.normal(size=LENGTH)
    assert network.lowest_factors(150).min() > 0.5


def test_one_huge_update_is_soon_forgotten():
    def accident(rows, network):
        rows[0] = 1e6 * network.random.normal(size=LENGTH)

    assert Network(liars=0).run(30).run(1, accident).run(15).factors.min() > 0.9


@pytest.mark.long
def test_site_whose_updates_the_attackers_copy_keeps_most_of_its_weight():
    assert Network(7, 2, unlike=1).lowest_factors(100, lambda rows, _: np.copyto(rows[:2], rows[2]))[2:].min() > 0.5


def test_site_that_keeps_sending_its_first_update_is_lowered():
    first = {}
    network = Network().run(100, lambda rows, _: np.copyto(rows[0], first.setdefault(0, rows[0].copy())))
    assert network.factors[0] < 0.5 < 0.9 < network.factors[1:].min()


def test_long_good_conduct_buys_no_time_for_an_attack():
    assert Network().run(150).run(8, pulling(direction(FLAT))).factors[0] < 0.5


@pytest.mark.long
def test_colluders_that_take_turns_lose_a_third_of_their_effect():
    def change(rows, network):
        honest = rows[network.step % 2].copy()
        pulling(direction(FLAT))(rows, network)
        rows[network.step % 2] = honest

    calm = Network(7, 2, liars=0).run(100).model.vector
    ours, plain = (Network(7, 2, rule).run(100, change).model.vector - calm for rule in (None, "huber-mean"))
    assert ours @ direction(FLAT) < 2 / 3 * plain @ direction(FLAT)


def test_site_whose_inputs_are_in_the_wrong_order_is_lowered():
    def change(rows, _):
        rows[0] = np.roll(rows[0].reshape(SHAPE), SHAPE[1] // 3, axis=1).ravel()

    assert Network().run(40, change).causes.keys() == {0}


def test_jump_on_which_the_sites_agree_does_not_blind_the_judges():
    def factor(jump):
        network = Network().run(1, lambda rows, _: np.add(rows, jump * direction(UNFELT, seed=1), out=rows))
        return network.run(100, pulling(direction(UNFELT))).factors[0]

    assert factor(1000) < 1.5 * factor(0) < 0.75


def test_member_that_joins_a_model_at_rest_is_not_named():
    network = Network(liars=0, unlike=0).run(300, absent=[0]).run(30)
    assert network.model.accounts.lowered() == {}


def test_judge_with_another_secret_begins_anew():
    judge = Judge(Fold([SHAPE], b"another"), "01234", 1)
    judge.restore(Network().run(20, pulling(flat_noise)).judges[1].state())
    assert not judge.opinions().any()


@pytest.mark.parametrize(("shapes", "members"), [([(8, 768), (768, 8)] * 72, 4), ([(32, 32, 3, 3)] * 108, 64)])
def test_state_for_many_small_tensors_is_no_larger_than_three_models(shapes, members):
    state = Judge(Fold(shapes, b"a"), [*map(str, range(members))], 0).state()
    assert sum(one.nbytes for one in state.values()) < 3 * 4 * sum(map(math.prod, shapes))
