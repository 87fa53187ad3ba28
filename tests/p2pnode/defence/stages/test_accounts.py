"""The rule's memory, on honest updates that are a common signal plus noise."""

import numpy as np
import pytest

from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages.accounts import HEAVIEST_MAX, RECOVERY, STANDING_MIN, Accounts, excess_of
from p2pnode.errors import ConfigError
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.updates.payload import Claim

LENGTH = 4096
SIGNAL, ASIDE = np.linalg.qr(np.random.default_rng(0).normal(size=(LENGTH, 2)))[0].T


class Network:
    def __init__(self, n=5, f=1, rule=None, seed=0, names=(), stated=None, **training):
        recipe = build_recipe("consensus", Committee(n, f), rule=rule, codec="float32")
        training = Training(steps=1000, local_batch=1, momentum=0.9, lr=1.0, **training)
        self.model = first_model(np.zeros(LENGTH, np.float32), recipe, training, f, names)
        self.n, self.step, self.random, self.stated = n, 0, np.random.default_rng(seed), stated

    def run(self, rounds, change=lambda rows, model: None, absent=(), samples=None):
        claims = [Claim(1, number) for number in samples or [0] * self.n]
        for _ in range(rounds):
            rows = 0.3 * SIGNAL + self.random.normal(size=(self.n, LENGTH)) / LENGTH**0.5
            change(rows, self.model)
            sent = {i: self.model.format.encode(row, claims[i]) for i, row in enumerate(rows) if i not in absent}
            self.contributions = self.model.advance(self.step, sent, self.stated)
            self.step += 1
        return self

    @property
    def progress(self):
        return self.model.vector @ SIGNAL

    @property
    def factors(self):
        return {member: one.factor for member, one in self.model.accounts.lowered().items()}


def without_memory(n=5, f=1, **options):
    """Newton's method runs only the rule's first stage, the Huber mean in the Euclidean norm."""
    return Network(n, f, newton=True, **options)


def unit(vector):
    return vector / max(np.linalg.norm(vector), 1e-30)


def pulling(way, attackers=1, reach=1.0):
    """The first members sit at the honest radius, so that no clipping shortens their pulls."""

    def change(rows, model):
        mean = rows[attackers:].mean(axis=0)
        radius = np.linalg.norm(rows[attackers:] - mean, axis=1).max()
        rows[:attackers] = mean + reach * radius * unit(way(mean, model.momentum))

    return change


def against_mean(mean, momentum):
    return -mean


def against_momentum(mean, momentum):
    return unit(mean) * (momentum @ unit(mean)) - momentum


@pytest.mark.long
@pytest.mark.parametrize(("n", "f"), [(4, 1), (5, 1), (7, 2), (16, 5)])
def test_honest_sites_get_the_model_of_the_rule_without_a_memory(n, f):
    remembering, plain = (make(n, f).run(25) for make in (Network, without_memory))
    assert remembering.factors == {}
    assert np.array_equal(remembering.model.vector, plain.model.vector)


@pytest.mark.long
@pytest.mark.parametrize(("n", "f"), [(4, 1), (5, 1), (7, 2)])
@pytest.mark.parametrize(("way", "cause"), [(against_mean, "sway"), (against_momentum, "setback")])
def test_attackers_at_the_radius_lose_their_weight_and_most_of_their_effect(n, f, way, cause):
    remembering, plain = (make(n, f).run(30, pulling(way, f)) for make in (Network, without_memory))
    lowered = remembering.model.accounts.lowered()
    assert {member: one.cause for member, one in lowered.items()} == dict.fromkeys(range(f), cause)
    assert max(remembering.factors.values()) < 0.4
    calm = Network(n, f).run(30, pulling(way, f, reach=0)).progress
    assert calm - remembering.progress < 0.5 * (calm - plain.progress)


@pytest.mark.long
@pytest.mark.parametrize(
    "unusual",
    [lambda row: 0.1 * row, lambda row: 3 * row, lambda row: 0.9 * SIGNAL + 0.3 * row],
    ids=["slow", "higher rate", "large batches"],
)
@pytest.mark.parametrize(("n", "f"), [(5, 1), (7, 2)])
def test_unusual_honest_sites_keep_their_weights(n, f, unusual):
    def change(rows, model):
        rows[:f] = [unusual(row) for row in rows[:f]]

    assert min(Network(n, f).run(30, change).factors.values(), default=1) > 0.9


@pytest.mark.long
def test_site_whose_own_direction_the_others_push_back_keeps_its_weight():
    def change(rows, model):
        rows -= 0.2 * (model.vector @ ASIDE) * ASIDE
        rows[0] += 2 * ASIDE

    assert min(Network().run(40, change).factors.values(), default=1) > 0.9


@pytest.mark.long
def test_colluders_share_the_room_that_one_of_them_has_alone():
    def lowest(attackers):
        def change(rows, model):
            rows[:attackers] -= 0.15 * unit(model.momentum)

        return min(Network(7, 2).run(30, change).factors.values(), default=1)

    assert lowest(2) < 0.8 < 0.95 < lowest(1)


@pytest.mark.long
def test_missing_rounds_clears_no_account_and_good_rounds_do_so_slowly():
    network = Network().run(20, pulling(against_momentum))
    before = network.model.accounts.table[:, 0].copy()
    assert np.array_equal(network.run(30, absent=[0]).model.accounts.table[:, 0], before)
    factor = network.factors[0]
    assert network.run(5).factors[0] <= factor * RECOVERY**5 + 1e-12
    (recovered,) = network.run(130).model.accounts.lowered().values()
    assert recovered.factor == 1
    assert (recovered.cause, 30 < recovered.rounds < 155, recovered.mean < 0.5) == ("setback", True, True)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_any_updates_leave_the_state_finite_and_lower_at_most_f_weights(seed):
    random = np.random.default_rng(seed)
    f = int(random.integers(0, 4))
    network = Network(3 * f + int(random.integers(1, 4)), f, ["", "arc+", "clip=1+"][seed % 3] + "judged-huber")
    if seed % 4:
        form = SizeFormat([(64, 64)])
        codes = random.choice(np.uint8([0, 1, 170, 255]), (network.n, form.nbytes))
        network.stated = Statements(form.parts, dict(enumerate(codes)))

    def change(rows, model):
        for row in rows[: random.integers(len(rows) + 1)]:
            row[:] = [row, rows[-1], model.momentum, 0 * row][random.integers(4)]
            row *= random.choice([-1, 1]) * 10.0 ** random.choice([-40, -20, 0, 0, 0, 5, 20])

    for _ in range(20):
        absent = random.choice(network.n, random.integers(f + 1), replace=False)
        network.run(1, change, absent)
        present = [factor for member, factor in network.factors.items() if member not in absent]
        assert np.isfinite(network.model.accounts.table).all()
        assert np.isfinite(network.model.vector).all()
        assert sum(factor < 1 for factor in present) <= f
        assert min(present, default=1) >= STANDING_MIN - 1e-12


def test_accounts_follow_their_names_through_a_change_of_members():
    old = Network(names="abcde").run(20, pulling(against_mean)).model.accounts
    moved, removed = (Accounts(LENGTH, names) for names in ("xbayde", "xbcde"))
    moved.table[:] = removed.table[:] = old.table
    assert (moved.lowered(), removed.lowered()) == ({2: old.lowered()[0]}, {})
    following = Network(6, names="xbayde")
    following.model.accounts.table[:] = old.table
    assert following.run(1).factors.keys() == {2}


@pytest.mark.long
def test_colluders_lose_weight_although_an_honest_member_is_absent():
    factors = Network(7, 2).run(20, pulling(against_mean, 2), absent=[6]).factors
    assert factors.keys() == {0, 1}
    assert max(factors.values()) < 0.6


@pytest.mark.long
@pytest.mark.parametrize("large", [150, 200, 1000])
def test_attacker_that_states_many_samples_cannot_turn_the_accounts_against_a_large_site(large):
    network = Network(average_samples=100.0)
    network.run(30, pulling(against_mean, reach=5), samples=[10**9, large, 100, 100, 100])
    assert network.factors.keys() == {0}


def test_weight_is_whole_again_once_the_network_tolerates_no_attacker():
    following = Network(4, 0, names="abcd")
    following.model.accounts.table[:] = Network(names="abcde").run(20, pulling(against_mean)).model.accounts.table
    assert following.run(1).factors == {0: 1}


def test_round_of_a_bare_majority_lowers_nobody_and_clears_no_account():
    network = Network(4).run(20, pulling(against_mean))
    before = network.factors[0]
    assert network.run(30, absent=[3]).factors == {0: 1}
    assert network.run(1).factors[0] <= before * RECOVERY < 0.6


@pytest.mark.long
@pytest.mark.parametrize("samples", [[1, 1, 1, 1], [9, 9, 1, 1], [1, 9, 1, 1, 1], [9, 9, 1, 1, 1]])
def test_no_member_gains_a_majority_because_another_is_lowered(samples):
    network = Network(len(samples), average_samples=1.0).run(20, pulling(against_momentum), samples=samples)
    weights = network.model.prior([Claim(1, number) for number in samples])
    weights *= [one.share for one in network.contributions.values()]
    assert network.factors[0] < 0.1
    assert weights.max() <= 1.05 * HEAVIEST_MAX  # The clipping shifts the weights a little.


@pytest.mark.long
@pytest.mark.parametrize("length", [1, 2, 3, 10, 30])
@pytest.mark.parametrize(("n", "f"), [(4, 1), (7, 2)])
def test_unlike_sites_of_a_tiny_model_keep_their_weights(length, n, f):
    training = Training(steps=30, local_batch=1, momentum=0.0, lr=1.0)
    for random in map(np.random.default_rng, range(3)):
        recipe, optima = build_recipe("consensus", Committee(n, f), codec="float32"), random.normal(3, 1, (n, length))
        model = first_model(np.zeros(length, np.float32), recipe, training, f)
        for step in range(training.steps):
            rows = 0.2 * random.normal(optima - model.vector, 0.1)
            model.advance(step, {i: model.format.encode(row, Claim()) for i, row in enumerate(rows)})
        assert model.accounts.lowered() == {}


def test_recipes_without_a_common_model_refuse_the_rule():
    with pytest.raises(ConfigError, match="its memory needs a common model"):
        build_recipe("trimmed", Committee(5, 1), rule="clip+judged-huber")


@pytest.mark.parametrize("f", [1, 2, 3, 5])
def test_no_accounts_of_its_colluders_excuse_an_attacker_or_accuse_a_member_amid_the_honest_ones(f):
    """The limit is at most the largest honest account, plus the honest accounts' range and both rooms."""
    random, own_room, shared_room = np.random.default_rng(f), 0.02, 0.03
    for _ in range(200):
        honest = np.sort(random.uniform(0, 0.2, random.integers(f + 2, 3 * f + 2)))
        attacker = honest[-1] + np.ptp(honest) + own_room + shared_room + 1e-6
        colluders = random.choice([-1, 1, attacker, random.uniform(-1, 1), *honest[[0, -1]]], f - 1)
        excess = excess_of(np.array([*honest, *colluders, attacker]), f, own_room, shared_room)
        assert excess[-1] > 1
        assert (excess[: len(honest) - f + 1] == 1).all()
