"""The default of `consensus` agrees with `from_specification`, which was written from the manual alone."""

import copy
from fractions import Fraction

import numpy as np
import pytest
import torch
from torch import nn

from p2pnode.aggregation import huber, weight_cap
from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.defence.stages import accounts, axes, fold, growth, judge, outer_step, sizes_norm, support
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.training.gradient_weighting import factors
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.gradient_weighting.weighting import Weighting
from p2pnode.training.parameters.transfers import Transfers
from p2pnode.updates.payload import Claim
from tests.p2pnode.defence import from_specification as outsider
from tests.p2pnode.defence import network

ROUNDS, LOCAL_STEPS, FEATURES, CLASSES = 80, 5, 60, 10
RESTART = 70  # From this round on, the sites take longer steps, so the cap depends on the growth of the weights.


class Site:
    """It trains by Adam on five of ten classes. The first feature is its own at site 0, and nobody has the second."""

    def __init__(self, me, model, centres, f):
        self.model, self.labels = copy.deepcopy(model), (2 * me + torch.arange(200) % 5) % CLASSES
        self.rows = (
            centres[self.labels] + 3 * torch.randn(200, FEATURES) + 6 * torch.randn(200, 1)
        )  # One axis is steep.
        self.rows[:, me == 0 : 2] = 0
        self.weights = [*self.model.parameters()]
        self.vector = nn.utils.parameters_to_vector(self.weights).detach()
        nn.utils.vector_to_parameters(self.vector, self.weights)
        self.optimizer = torch.optim.Adam(self.weights, 0.002, fused=True)
        self.observer, self.weighting = Observer(self.weights), Weighting(self.weights, me, f, ROUNDS)

    def train(self, step, common):
        """Returns its plain update, its weighed one, and its sizes."""
        self.vector.copy_(common)
        self.observer.accept()
        self.optimizer.param_groups[0]["lr"] = 0.002 if step < RESTART else 0.01
        for batch in torch.randint(200, (LOCAL_STEPS, 16)):
            self.optimizer.zero_grad()
            nn.functional.cross_entropy(self.model(self.rows[batch]), self.labels[batch]).backward()
            self.observer.before_step(self.optimizer)
            self.optimizer.step()
            self.observer.after_step(self.optimizer)
        reading, weighed = self.observer.read(), torch.zeros_like(common)
        Transfers().add_difference([self.vector], common, weighed, step, self.weighting.factors(step, reading))
        theirs = outsider.stated_sizes([self.optimizer.state[one]["exp_avg_sq"].numpy() for one in self.weights])
        assert abs(theirs.astype(int) - reading.sizes).sum() <= 1  # A size may lie just between two bytes.
        return (self.vector - common).numpy(), weighed.numpy(), reading.sizes.copy()


def false_update(step, liar, honest, momentum, random):
    """The attacks take turns, so that each stage has to act."""
    mean, spike = honest.mean(axis=0), np.arange(honest.shape[1]) < 5
    along = momentum - mean * (momentum @ mean) / (mean @ mean)
    drift = np.random.default_rng(liar).normal(size=len(mean))  # Each liar keeps a direction of its own.
    pulls = [along, 1.0 * spike, 0 * mean, drift, drift, drift, -momentum, -mean]
    pull = pulls[step // 10] + 1e-4 * random.normal(size=len(mean))
    radius = np.linalg.norm(honest - mean, axis=1).max()
    return honest[0] if step // 10 == 2 else np.float32(mean + 2 * radius * pull / np.linalg.norm(pull))


def distance(ours, theirs):
    return np.linalg.norm(ours - theirs) / max(np.linalg.norm(ours), 1e-30)


def assert_same_opinion(ours, theirs):
    """A factor may lie just between two bytes, and two causes may have nearly the same factor."""
    steps = np.minimum(63, -8 * np.log2(theirs.factors))
    assert abs(ours // 4 - steps.max(axis=0)).max() < 0.52
    assert (steps.max(axis=0) - np.choose(ours % 4, steps))[ours > 0].max(initial=0) < 0.02


@pytest.fixture
def measured(monkeypatch):
    """Collects the four factors behind each opinion."""
    found = []
    monkeypatch.setattr(judge, "opinions_of", lambda four: found.append(four) or accounts.opinions_of(four))
    return found


@pytest.mark.long
@pytest.mark.parametrize(("n", "f"), [(7, 2), (5, 1)])
def test_rule_that_follows_the_page_agrees_over_eighty_attacked_rounds_of_adam(n, f, measured):
    torch.manual_seed(n)
    model = nn.Sequential(nn.Linear(FEATURES, fold.ROWS), nn.ReLU(), nn.Linear(fold.ROWS, CLASSES))
    centres, random = torch.randn(CLASSES, FEATURES), np.random.default_rng(n)
    sites = [Site(me, model, centres, f) for me in range(n - f)]
    start, shapes = sites[0].vector.numpy().copy(), [tuple(one.shape) for one in model.parameters()]
    settings = RecipeSettings(name="consensus", codec="float32", local_steps=LOCAL_STEPS).for_new_network()
    training = Training(steps=ROUNDS, local_batch=1, momentum=0.9, lr=1.0, average_samples=100)
    ours = first_model(start.copy(), settings.recipe(Committee(n, f)), training, f)
    names = [f"site-{member}" for member in range(n)]
    ours.judges += (judge.Judge(fold.Fold(shapes, b"secret"), names, me) for me in range(n - f))
    theirs, stated, causes, capped = outsider.Network(start, shapes, n, f, ROUNDS, LOCAL_STEPS), {}, set(), set()
    for step in range(ROUNDS):
        before, stated, sent = stated, {}, {}
        for me, site in enumerate(sites):
            if (step, me) not in ((7, 1), (33, 1)):
                plain, sent[me], stated[me] = site.train(step, torch.from_numpy(ours.vector))
                assert distance(sent[me], outsider.weighed(plain, me, before, theirs.p, shapes, f)) < 1e-5
        honest = np.stack([*sent.values()])
        opinions = {me: ours.judges[me].opinions() for me in sent}
        for me, opinion in opinions.items():
            assert_same_opinion(opinion, theirs.judges[me])
        for liar in range(n - f, n):
            opinions[liar] = random.integers(1, 256, n, np.uint8) * (np.arange(n) < n - f)  # It accuses the honest.
            sent[liar] = false_update(step, liar, honest, ours.momentum[: len(start)], random)
            stated[liar] = random.integers(1, 256, len(stated[0]), np.uint8) * (step % 3 > 0)
        samples = {member: 10**6 if member == n - 1 else 90 + 5 * member for member in sent}
        claims = {member: Claim(LOCAL_STEPS, samples[member]) for member in sent}
        payloads = {member: ours.format.encode(sent[member], claims[member]) for member in sent}
        ours.advance(step, payloads, Statements(sites[0].weighting.format.parts, stated), opinions)
        for site in sites:
            site.weighting.receive(stated, dict(zip(sent, ours.prior([*claims.values()]), strict=True)))
        theirs.advance(step, sent, stated, samples, opinions)
        assert distance(ours.vector - start, theirs.model - start) < 1e-5
        assert distance(ours.momentum[: len(start)], theirs.momentum) < 1e-5
        theirs.model[:] = ours.vector  # Otherwise, rounding would sometimes decide whether a weight counts as pruned.
        for found, other in zip(measured, theirs.judges, strict=True):
            assert found == pytest.approx(other.factors[:, sorted(sent)], rel=0.01)
            causes |= {*np.flatnonzero(found.min(axis=1) < 0.9)}
        measured.clear()
        if theirs.shortened:
            capped.add(step)
    assert min(capped) < RESTART <= max(capped)
    assert causes


@pytest.mark.long
@pytest.mark.parametrize(("n", "f"), [(7, 2), (5, 1)])
def test_judge_that_follows_the_page_agrees_where_work_sway_and_drift_bind(n, f, measured):
    ours, lowest = network.Network(n, f), np.ones(4)
    theirs = outsider.Network(ours.model.vector, [network.SHAPE], n, f, 10**6)
    theirs.judges = [outsider.Judge(me, n, [network.SHAPE], f) for me in ours.judges]
    stated = dict.fromkeys(range(n), np.zeros(sum(network.SHAPE), np.uint8))

    def change(rows, _):
        network.spread(rows, ours, signal=0.1)
        rows[f:] -= 0.8 * (ours.step >= 20) * (rows[f:].mean(axis=0) - 0.1 * network.SIGNAL)
        network.pulling(-rows[f:].mean(axis=0) if ours.step < 20 else network.SIGNAL)(rows, ours)
        theirs.model[:] = ours.model.vector
        theirs.advance(ours.step, dict(enumerate(rows)), stated, dict.fromkeys(range(n), 1), ours.opinions(range(n)))

    for _ in range(3 * judge.HEAD_START):
        ours.run(1, change)
        if ours.step > 3 * judge.RECENT_ROUNDS:  # At first, rounding chooses the axes that have no variance yet.
            np.testing.assert_allclose(measured, [one.factors for one in theirs.judges], rtol=0.02)
            lowest = np.minimum(lowest, np.min(measured, axis=(0, 2)))
        measured.clear()
    assert lowest[1:].max() < 0.9


def test_table_has_each_constant_of_the_stages_with_its_value():
    in_code = {
        name: float(value)
        for module in (factors, weight_cap, huber, sizes_norm, accounts, support, outer_step, growth, fold, axes, judge)
        for name, value in vars(module).items()
        if isinstance(value, int | float | Fraction)
        and name[0] != "_"
        and name not in ("UNSTATED", "ROUND_MEMBERS_MAX", "STRIP", "NEGLIGIBLE", "MEDIAN_STEPS", "MAGNITUDE_MAX")
        and name not in ("CODE_OF_ONE", "CODES_PER_OCTAVE", "FACTOR_MIN")  # These belong to the format of a byte.
    }
    assert vars(outsider.K) == in_code
