"""Each node of `trimmed` judges for itself. The sites' losses are steep in half of the weights, and flat elsewhere."""

from fractions import Fraction

import numpy as np
import pytest
import torch
from torch import nn

from p2pnode.aggregation.registry import JUDGED_ROTATED, ROTATED
from p2pnode.arrays.vectors import to_wire
from p2pnode.config.genesis import RecipeSettings
from p2pnode.config.recipe import WIRES, build_recipe, contraction
from p2pnode.defence.stages.model_judge import FAR, ModelJudge
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.training.local_step import LocalStep, aggregate_received
from tests.raising import raises

COLUMNS = 64


class Site:
    """The updates vary a twentieth as much where the loss is flat. `rate` multiplies them."""

    cuts, rate = (), 1

    def __init__(self, rows, random):
        self.module = nn.Linear(COLUMNS, rows, bias=False)
        self.exchanged, self.vector, self._random = [self.module.weight], torch.zeros(rows * COLUMNS), random
        self.steep, self.optimum = np.arange(rows * COLUMNS) % 2 == 0, random.normal(size=rows * COLUMNS)

    def step(self, t):
        pull = 0.3 * self.steep * (self.optimum - self.vector.numpy())
        noise = np.where(self.steep, 1, 0.05) * self._random.normal(size=len(pull))
        return self.vector + torch.tensor(self.rate * (pull + noise), dtype=torch.float32)

    def adopt(self, vector):
        self.vector = vector.clone()


class Network:
    """The last f members add `push` to the flat weights of the honest mean. `hidden_from` never get their models."""

    def __init__(self, rule=JUDGED_ROTATED, n=5, f=1, rows=32, local_steps=10):
        recipe = build_recipe("trimmed", Committee(n, f), rule=rule, local_steps=local_steps)
        self.random = np.random.default_rng(0)
        self.sites = [Site(rows, self.random) for _ in range(n - f)]
        self.nodes = [LocalStep(site, recipe, f, 10**6, pytest.fail, aggregate_received) for site in self.sites]
        for me, node in enumerate(self.nodes):
            node.add_judge([*map(str, range(n))], me, bytes([me]))
        self.judges = [node.judge for node in self.nodes]
        self.n, self.f, self.step, self.flat = n, f, 0, ~self.sites[0].steep

    def run(self, steps, push=0, hidden_from=(), absent=(), lie=None, wire="float32"):
        """`lie` returns the false model for the honest ones."""
        for step in range(self.step, self.step + steps):
            sent = [node.train(step) for node in self.nodes]
            sent += [np.float32(lie(sent) if lie else np.mean(sent, axis=0) + push * self.flat)] * self.f
            sent = [to_wire(one, WIRES[wire], Slot(step)) for one in sent]
            for me, node in enumerate(self.nodes):
                members = [
                    one for one in range(self.n - self.f * (me in hidden_from)) if one not in absent or one == me
                ]
                node.adopt(step, node.mix(step, 0, [sent[one] for one in members], members.index(me), members)[0])
        self.step += steps
        return self

    @property
    def lowered(self):
        """The members that each node has lowered in its last step."""
        return [{one for one, its in judge.accounts.lowered().items() if its.factor < 1} for judge in self.judges]

    @property
    def drift(self):
        return float(self.sites[0].vector[self.flat].norm())


@pytest.mark.parametrize(
    ("steps", "options", "wire"),
    [
        (30, {}, "float32"),
        pytest.param(30, {}, "int8", marks=pytest.mark.long),
        pytest.param(30, {"n": 9, "f": 2}, "float32", marks=pytest.mark.long),
        pytest.param(30, {"rows": 400}, "float32", marks=pytest.mark.long),
        pytest.param(200, {"local_steps": 1}, "float32", marks=pytest.mark.long),
    ],
)
def test_pull_of_a_usual_length_where_the_loss_is_flat_is_lowered(steps, options, wire):
    new, former = (Network(rule, **options).run(steps, push=1, wire=wire) for rule in (JUDGED_ROTATED, ROTATED))
    assert new.lowered == [{*range(new.n - new.f, new.n)}] * (new.n - new.f)
    assert new.drift < 0.5 * former.drift


@pytest.mark.parametrize("push", [1, 4, 16, 1e3])
def test_pull_where_the_loss_is_flat_is_lowered_at_any_length(push):
    assert Network().run(12, push).lowered == [{4}] * 4


@pytest.mark.parametrize(("rate", "shared"), [(1, 0), (0.1, 0), (3, 3), (2, 0)])
def test_honest_site_with_another_rate_keeps_about_the_force_of_a_usual_one(rate, shared):
    network = Network()
    network.sites[0].rate, honest = rate, Site(32, network.random)
    common = shared * network.random.normal(size=len(network.flat))
    for site in (*network.sites, honest):
        site.optimum += common

    def lie(_):
        honest.adopt(network.sites[0].vector)
        return honest.step(0).numpy()

    factors = np.min([judge.accounts.factors[:5] for judge in network.run(40, lie=lie).judges], axis=0)
    assert (factors * [max(rate, 1), 1, 1, 1, 1]).min() > 0.7


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6, 100))])
def test_liars_and_one_accident_move_the_model_no_farther_than_a_few_sound_updates(seed):
    random, f = np.random.default_rng(seed), 1 + seed % 2
    network = Network(n=4 * f + 1 + seed % 3, f=f, rows=4).run(int(random.integers(4)), push=random.choice([0, 1]))
    sound = np.linalg.norm(network.sites[1].step(0) - network.sites[1].vector)
    network.sites[0].rate, along = 10 ** random.uniform(0, 30), random.choice([1e-3, 0.5, 1, 1, 2, 1e3, -1])
    before = [site.vector.numpy() for site in network.sites]
    hidden_from = random.permutation(network.n - f)[: random.integers(3)]
    network.run(1, hidden_from=hidden_from, lie=lambda sent: before[0] + along * (sent[0] - before[0]))
    for site, last in zip(network.sites, before, strict=True):
        assert np.linalg.norm(np.float64(site.vector.numpy() - last)) < FAR * sound


def weights_after(steps, models_of, n=5, f=1, local_steps=10):
    """Shows a judge the updates that `models_of` makes of a step's noise. Returns it, and its last weights."""
    judge, random = ModelJudge([(32, COLUMNS)], [*map(str, range(n))], 0, f, local_steps, b""), np.random.default_rng(0)
    for step in range(steps):
        models = np.float32(models_of(step, random.normal(size=(n, 32 * COLUMNS))))
        weights = judge.weights(step, range(n), models, 0 * models[0])
        judge.end_step()
    return judge, weights


IS_FLAT = np.arange(32 * COLUMNS) % 2


@pytest.mark.parametrize("length", [3, 30, 1e9])
def test_site_whose_pull_has_grown_keeps_the_force_of_a_usual_one(length):
    _, weights = weights_after(30, lambda _, noise: np.c_[[1, 1, 1, 1, length]] * noise)
    assert 0.5 < weights[4] * length / weights[0] < 2


def test_one_huge_round_does_not_blind_the_judge():
    def models(step, noise):
        return 1e8 * noise if step == 5 else np.where(IS_FLAT, 0, noise) + np.c_[[0, 0, 0, 0, 1]] * IS_FLAT

    assert weights_after(40, models)[0].accounts.factors[4] < 0.3


def test_node_never_lowers_itself():
    judge, _ = weights_after(20, lambda _, noise: np.where(IS_FLAT, 0, noise) + np.c_[[1, 0, 0, 0, 0]] * IS_FLAT)
    assert judge.accounts.lowered() == {}


def test_short_steps_are_judged_as_rounds_of_ten_gradients():
    judge, _ = weights_after(30, lambda _, noise: np.where(IS_FLAT, np.c_[[0.05] * 4 + [1]], 1) * noise, local_steps=2)
    assert judge.accounts.lowered()[4].rounds in (15, 20, 25)


@pytest.mark.parametrize("felt", [0, 1e-4, 1e-2])
@pytest.mark.parametrize(("n", "f"), [(5, 1), (9, 2)])
def test_steady_pull_that_alone_moves_weights_which_the_sites_hardly_feel_is_lowered(n, f, felt):
    def models(_, noise):
        return np.where(IS_FLAT, felt, 1) * noise + np.c_[np.arange(n) >= n - f] * IS_FLAT

    judge, _ = weights_after(30, models, n, f)
    assert judge.accounts.lowered().keys() == {*range(n - f, n)}


@pytest.mark.parametrize(("n", "f"), [(5, 1), (9, 2)])
def test_nodes_that_lower_nobody_get_the_same_bits(n, f):
    network = Network(n=n, f=f, rows=40).run(1)
    assert all(site.vector.equal(network.sites[0].vector) for site in network.sites)


def test_site_counts_in_full_after_its_accident():
    network = Network().run(5)
    network.sites[0].rate = 1e6
    network.run(1).sites[0].rate = 1
    assert not any(0 in lowered for lowered in network.run(1).lowered)


def test_node_without_a_spare_model_takes_the_trimmed_mean():
    judged, plain = (Network(rule).run(1, push=100, absent=[3]) for rule in (JUDGED_ROTATED, ROTATED))
    assert judged.sites[0].vector.equal(plain.sites[0].vector)


def test_member_that_behaves_counts_again():
    network = Network().run(10, push=1)
    assert network.lowered == [{4}] * 4
    assert network.run(90).lowered == [set()] * 4


def test_nodes_that_disagree_about_a_member_lower_no_honest_one():
    assert Network().run(40, push=1, hidden_from=[0]).lowered == [set()] + [{4}] * 3


def test_restored_judge_goes_on_alike_and_follows_the_names():
    old = Network().run(20, push=1).judges[0]
    new = ModelJudge([(32, COLUMNS)], ["4", "new", "0", "2", "1"], 2, 1, 10, bytes([0]))
    new.restore(old.state())
    models = np.random.default_rng(0).standard_normal((5, 32 * COLUMNS), np.float32)
    assert new.weights(19, range(5), models, 0 * models[0])[0] < 0.1
    new.end_step()
    assert new.accounts.lowered() == {0: old.accounts.lowered()[4]}, "a step that it repeats counts only once"


@pytest.mark.filterwarnings("error")
def test_largest_numbers_leave_a_judge_finite():
    network = Network(rows=3).run(12, push=3e38)
    assert all(np.isfinite(one).all() for one in network.judges[0]._arrays().values())
    assert network.drift < 10


@pytest.mark.long
@pytest.mark.parametrize("push", [0, 1])
def test_member_that_splits_the_nodes_is_lowered_if_it_pulls_in_the_next_sub_round(push):
    network = Network()
    for step in range(160):
        sent = [node.train(step) for node in network.nodes]
        split = ~network.flat * network.random.normal(size=len(network.flat))
        for lie, hidden_from in ((split, (0, 1)), (push * network.flat, ())):
            rows = [*sent, np.float32(np.mean(sent, axis=0) + lie)]
            gathered = [range(4 if me in hidden_from else 5) for me in range(4)]
            sent = [
                node.mix(step, 0, rows[: len(gathered[me])], me, gathered[me])[0]
                for me, node in enumerate(network.nodes)
            ]
        for node, model in zip(network.nodes, sent, strict=True):
            node.adopt(step, model)
    factors = np.min([judge.accounts.factors[:5] for judge in network.judges], axis=0)
    assert (factors < 1).tolist() == [False] * 4 + [bool(push)]


def test_witnesses_give_no_better_bound_where_the_nodes_have_judges():
    assert contraction(Committee(5, 1), "reliable", JUDGED_ROTATED) == Fraction(1, 2)
    assert contraction(Committee(5, 1), "reliable", ROTATED) == Fraction(1, 3)


def test_network_that_needs_its_witnesses_has_no_judges():
    recipe = build_recipe("trimmed", Committee(4, 1), "reliable")
    node = LocalStep(Site(8, np.random.default_rng(0)), recipe, 1, 9, pytest.fail, aggregate_received)
    node.add_judge([*"abcd"], 0, b"")
    assert node.judge is None
    assert contraction(Committee(4, 1), "reliable", JUDGED_ROTATED) == Fraction(1, 2)


@pytest.mark.parametrize("options", [{}, {"slices": 2}, {"redundancy": 2}, {"gather": "all"}])
def test_new_network_judges_unless_an_option_prevents_it(options):
    committee, rule = Committee(9, 1), ROTATED if options else JUDGED_ROTATED
    assert RecipeSettings(**options).for_new_network().rule == rule
    assert build_recipe("trimmed", committee, guarded=False, **options).exchanges[0].rule == rule


@pytest.mark.parametrize(
    ("recipe", "before", "options"),
    [("trimmed", "", {"slices": 2}), ("trimmed", "clip+", {}), ("resam", "", {}), ("guanyu", "", {})],
)
def test_rule_is_refused_where_it_cannot_judge(recipe, before, options):
    with raises("rule.needs-whole-models"):
        build_recipe(recipe, Committee(9, 1), rule=before + JUDGED_ROTATED, **options)
