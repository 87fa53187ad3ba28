"""The account of work, on sites whose losses are steep in half of the weights, and flat in the others."""

import numpy as np
import pytest
from p2pnode.defence.stages.sketch import BUCKETS

from p2pnode.aggregation.huber import huber_weights
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages.accounts import RECOVERY, WORK_FALL
from p2pnode.defence.stages.work import OPINION_STEP, WINDOW_MIN, Judge, judge_bytes, verdict
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.updates.payload import Claim
from tests.p2pnode.defence.stages.test_accounts import unit
from tests.p2pnode.defence.stages.test_sketch import signs_of
from tests.raising import raises


class Network:
    """The first `attackers` members pull where no honest site pulls back, and lie in their opinions."""

    def __init__(self, n=5, f=1, rule=None, length=2048, attackers=None, judged=True, **training):
        recipe = build_recipe("consensus", Committee(n, f), rule=rule, codec="float32")
        training = Training(steps=10**6, local_batch=1, momentum=0.9, lr=1.0, **training)
        self.n, self.attackers, self.step = n, f if attackers is None else attackers, 0
        self.model, self.random = (
            first_model(np.zeros(length, np.float32), recipe, training, f),
            np.random.default_rng(0),
        )
        self.steep = np.arange(length) < length // 2
        self.optima = self.random.normal(size=(n, length)) / length**0.5
        self.harm = unit(self.random.normal(size=length) * ~self.steep)
        self.judges = {one: self.judge(one) for one in range(self.attackers, n) if judged}

    def judge(self, member):
        self.model.judges.append(Judge(len(self.steep), [*map(str, range(self.n))], bytes([member])))
        return self.model.judges[-1]

    def run(self, rounds, reach=1.0, way=None, absent=(), samples=None):
        lie = np.where(np.arange(self.n) < self.attackers, 0, 255).astype(np.uint8)
        for _ in range(rounds):
            noise = self.random.normal(size=self.optima.shape) / len(self.steep) ** 0.5
            rows = 0.3 * self.steep * (self.optima - self.model.vector) + noise
            rows[: self.attackers] = rows[self.attackers :].mean(axis=0) + reach * (way() if way else self.harm)
            claims = [Claim(1, number) for number in samples or [0] * self.n]
            sent = {i: self.model.format.encode(row, claims[i]) for i, row in enumerate(rows) if i not in absent}
            opinions = {one: self.judges[one].opinions() if one in self.judges else lie for one in sent}
            self.model.advance(self.step, sent, None, opinions if self.judges else None)
            self.step += 1
        return self

    @property
    def drift(self):
        return self.model.vector @ self.harm

    @property
    def factors(self):
        return {member: one.factor for member, one in self.model.accounts.lowered().items()}


@pytest.mark.parametrize(
    ("n", "f", "length"),
    [
        (5, 1, 2048),
        *(pytest.param(*one, marks=pytest.mark.long) for one in [(4, 1, 2048), (7, 2, 2048), (5, 1, 40_000)]),
    ],
)
def test_steady_pull_loses_its_weight_and_most_of_its_effect(n, f, length):
    new, unjudged = (Network(n, f, length=length, judged=one).run(80, reach=3) for one in (True, False))
    lowered = new.model.accounts.lowered()
    assert {member for member in lowered if lowered[member].mean < 0.5} == set(range(f))
    assert {lowered[member].cause for member in range(f)} == {"work"}
    assert new.drift < 0.35 * unjudged.drift


@pytest.mark.long
@pytest.mark.parametrize("reach", [0.3, *(pytest.param(one, marks=pytest.mark.nightly) for one in (0.1, 3))])
def test_drift_grows_no_faster_than_the_honest_noise_whatever_the_reach(reach):
    """Noise takes the model twice as far in four times the rounds, and an unchecked pull four times as far."""
    network = Network().run(300, reach)
    early, length = network.drift, np.linalg.norm(network.model.vector * ~network.steep)
    assert early < 0.8 * length
    assert network.run(900, reach).drift < 2.7 * early


@pytest.mark.long
def test_pull_at_a_right_angle_to_the_way_is_charged_for_the_drift_that_follows():
    network = Network()

    def aside():
        way = unit(network.model.judges[0].ways[0, : len(network.harm)] * signs)
        return unit(network.harm - way * (way @ network.harm))

    signs = signs_of(network.judges[1]._sketch)
    assert network.run(150, way=aside).factors[0] < 0.5


@pytest.mark.parametrize(("n", "f"), [(5, 1), pytest.param(16, 5, marks=pytest.mark.long)])
def test_unlike_honest_sites_keep_their_weights_although_liars_accuse_them(n, f):
    assert Network(n, f).run(60, reach=0).factors == {}


@pytest.mark.parametrize("f", [1, 2, 3])
def test_any_f_false_opinions_leave_each_verdict_among_the_honest_ones(f):
    random = np.random.default_rng(f)
    for _ in range(200):
        honest = random.integers(0, 256, (random.integers(f + 1, 3 * f + 2), 6), np.uint8)
        false = random.choice(np.uint8([0, 255, *honest[0]]), (f, 6))
        codes = (verdict(dict(enumerate(random.permutation([*honest, *false]))), f) - 1) / OPINION_STEP
        assert (honest.min(axis=0) <= codes).all()
        assert (codes <= honest.max(axis=0)).all()


def test_new_judges_accuse_nobody_and_clear_nobody():
    network = Network().run(40, reach=3)
    network.judges |= {member: network.judge(member) for member in (3, 4)}
    for _ in range(WINDOW_MIN):
        assert not network.judges[4].opinions().any()
        network.run(1, reach=3)
    assert network.factors.keys() == {0}
    assert network.factors[0] < 0.3


def test_absence_restores_no_standing():
    network = Network().run(40, reach=3)
    before = network.factors[0]
    assert network.run(30, absent=[0]).run(1).factors[0] <= RECOVERY * before


def test_work_lowers_a_standing_step_by_step():
    network, factors = Network(), [1.0]
    factors += (network.run(1, reach=3).factors.get(0, 1) for _ in range(25))
    assert min(np.divide(factors[1:], factors[:-1])) == pytest.approx(WORK_FALL)


@pytest.mark.long
def test_false_number_of_samples_does_not_hide_the_work():
    network = Network(average_samples=1.0).run(100, reach=3, samples=[10**9, 1, 1, 1, 1])
    assert network.factors[0] < 0.5


@pytest.mark.parametrize(
    ("f", "samples"),
    [(1, [10**6, 200, 100, 100, 50]), pytest.param(2, [100, 100, 130, 120, 100, 80, 70], marks=pytest.mark.long)],
)
def test_sites_of_unequal_sizes_give_a_lowered_attacker_no_weight_back(f, samples):
    factors = Network(len(samples), f, average_samples=1.0).run(50, reach=3, samples=samples).factors
    assert max(factors[member] for member in range(f)) < 0.1


@pytest.mark.long
def test_colluders_share_one_lead():
    def lowest(attackers):
        return min(Network(7, 2, attackers=attackers).run(150, 0.1).factors.values(), default=1)

    assert lowest(2) < 0.9 < lowest(1)


@pytest.mark.long
def test_attacker_that_knows_one_of_three_secrets_is_still_seen():
    """It pulls at pairs of weights that cancel in the sketch of the judge whose secret it knows."""
    network = Network(length=3 * BUCKETS, n=4)
    sketch = network.judges[1]._sketch
    signs = signs_of(sketch).reshape(3, -1)
    half = np.roll(network.harm.reshape(3, -1)[1] * signs[1], sketch._places[1])
    network.harm[2 * BUCKETS :] = -np.roll(half, -sketch._places[2]) * signs[2]
    network.harm = unit(network.harm)
    accused = np.zeros(4, bool)
    for _ in range(60):
        network.run(1, reach=3)
        accused[1:] |= [judge.opinions()[0] > 0 for judge in network.judges.values()]
    assert accused.tolist() == [False, False, True, True]
    assert network.factors[0] < 0.5


def test_lowered_site_that_is_far_away_does_not_widen_the_radius():
    network = Network(length=512)
    network.model.accounts.table[3, 1] = 0.99
    rows = network.random.normal(size=(5, 512)) / 512**0.5
    rows[0], rows[1] = 1.4 * network.harm, -1.4 * network.harm * np.sign(rows[1])
    rows[2:] = rows[2] + 0.1 * rows[2:]
    sent = {member: network.model.format.encode(row, Claim()) for member, row in enumerate(rows)}
    with_wide_radius = 5 * huber_weights(rows @ rows.T, 1, np.array([1, 0.01, 1, 1, 1]))[0]
    assert network.model.advance(0, sent)[0].share < 0.25 * with_wide_radius


def test_state_follows_the_names_and_has_the_forecast_size():
    old = Network(length=3 * BUCKETS).run(12, reach=3).judges[1]
    new = Judge(3 * BUCKETS, ["4", "new", "0", "2", "1"], bytes([1]))
    for name, array in new.state().items():
        array[:] = old.state().get(name, array)
    assert old.opinions()[0] == new.opinions()[2] > 0 == new.opinions()[1]
    assert sum(array.nbytes for array in new.state().values()) == pytest.approx(judge_bytes(10**9, 5), rel=1e-3)


@pytest.mark.parametrize("seed", range(6))
def test_any_updates_leave_the_judges_finite(seed):
    random = np.random.default_rng(seed)
    f = 1 + seed % 2
    network = Network(3 * f + 1, f, ["judged-huber", "arc+judged-huber", "clip=1+judged-huber"][seed % 3], 130)
    for step in range(25):
        rows = random.normal(size=(network.n, 130)) * 10.0 ** random.choice([-40, -20, 0, 0, 11], (network.n, 1))
        rows[: random.integers(network.n + 1)] = rows[-1] * random.integers(2)
        present = random.permutation(network.n)[random.integers(f + 1) :].tolist()
        sent = {member: network.model.format.encode(rows[member], Claim(int(random.integers(9)))) for member in present}
        network.model.advance(step, sent, None, {one: network.judges[f].opinions() for one in sent})
        assert all(np.isfinite(judge.excesses).all() for judge in network.model.judges)
        assert np.isfinite(network.model.cap.table).all()
        assert np.isfinite(network.model.vector).all()


@pytest.mark.long
@pytest.mark.parametrize(("length", "rounds"), [(1, 100), (3, 100), (10, 100), (30, 100), (100, 100), (2000, 350)])
def test_unlike_sites_of_a_model_that_comes_to_rest_get_the_model_without_judges(length, rounds):
    def final(judged):
        network = Network(length=length, attackers=0, judged=judged)
        optima, curvatures = network.random.normal(3, 1, (5, length)), network.random.uniform(0.02, 0.3, (5, length))
        for step in range(rounds):
            rows = curvatures * (optima - network.model.vector)
            sent = {member: network.model.format.encode(row, Claim()) for member, row in enumerate(rows)}
            network.model.advance(step, sent, None, {one: judge.opinions() for one, judge in network.judges.items()})
        return network.model.vector

    assert final(True) == pytest.approx(final(False), abs=0.01)


def test_rule_is_refused_after_a_mixing_of_the_members():
    with raises("rule.mixes-members", match="cannot tell them apart"):
        Network(rule="arc+nnm+judged-huber")


def test_round_of_equal_updates_gives_nobody_a_lasting_credit():
    network = Network(length=200)
    for judge in network.judges.values():
        way, pulls = network.harm.astype(np.float32), np.zeros((5, 200), np.float32)
        pulls[0] = -1e-7 * way  # The radius is 0, and this is a rounding error.
        judge._enter(range(5), 1, pulls, way, np.full(4, 0.3))
    assert network.run(60, reach=3).factors[0] < 0.5
