import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.special import betaincinv
from torch import nn
from torch.nn import functional

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.training.differential_privacy import gaussian
from p2pnode.training.differential_privacy import private_gradients as privacy
from p2pnode.training.differential_privacy.accountant import Spending
from p2pnode.training.differential_privacy.private_gradients import Budget, PrivateSums, plan_budget, seeded_sums
from p2pnode.training.rehearsal import rehearse
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer
from tests.raising import raises

pytestmark = pytest.mark.long


DELTA = 1e-5
BUDGET = Budget(50.0, DELTA, Spending(0.25, 2.0, 100), batch=10)
UNIT = 2.0**-12
"""Of the results with this budget and the norm 0.5, whose noise has the deviation 1."""


def draws(secret=b"s" * 32, used=0, budget=BUDGET):
    return PrivateSums(budget, secret, used)


def test_each_sample_takes_part_with_the_sample_rate_independent_of_the_others():
    one = draws()
    chosen = torch.stack([torch.zeros(400).index_fill(0, one.sample(number, 400), 1.0) for number in range(400)])
    assert chosen.mean().item() == pytest.approx(0.25, abs=0.005)
    assert chosen.sum(1).var().item() == pytest.approx(400 * 0.25 * 0.75, rel=0.25), "batches vary in size"
    assert (torch.corrcoef(chosen.T) - torch.eye(400)).abs().max() < 0.3
    assert draws().sample(7, 400).equal(one.sample(7, 400))
    assert not draws(b"t" * 32).sample(7, 400).equal(one.sample(7, 400))
    full = Budget(50.0, DELTA, Spending(1.0, 2.0, 100), batch=400)
    assert draws(budget=full).sample(0, 400).equal(torch.arange(400))


def noise(number, total, secret=b"s" * 32):
    noisy = total.clone()
    draws(secret).add_noise(number, noisy, norm=0.5)
    return noisy - total


def test_noise_is_normal_and_repeats_only_for_the_same_sum(monkeypatch):
    monkeypatch.setattr(privacy, "_BLOCK", 2**16)
    total = torch.linspace(-1, 1, 2**18 + 5)
    drawn = noise(3, total)
    assert drawn.std().item() == pytest.approx(2.0 * 0.5, rel=0.005)
    expected = torch.tensor([0.6827, 0.9545, 0.9973])
    within = torch.tensor([(drawn.abs() < k).float().mean() for k in (1, 2, 3)])
    torch.testing.assert_close(within, expected, atol=4e-3, rtol=0)
    assert drawn.equal(noise(3, total))
    moved = total.clone()
    moved[0] += 1e-3
    for other in (noise(4, total), noise(3, moved), noise(3, total, b"t" * 32)):
        assert abs(np.corrcoef(drawn, other)[0, 1]) < 0.01, "the difference of two results would show the data"


def test_possible_results_do_not_depend_on_the_sum():
    """Floating-point noise would leave marks in the lowest bits."""
    noisy = torch.full((100_000,), 1e-4)
    draws().add_noise(0, noisy, norm=0.5)
    assert (noisy / UNIT).equal((noisy / UNIT).round())


def draws_that_reach(monkeypatch, totals, results, sign):
    """For each sum, how many of the 2¹²⁷ draws of this sign give its result or one further out. By bisection."""
    low, high = np.zeros(len(totals), object), np.full(len(totals), 2**127, object)
    while (low < high).any():
        middle = np.minimum((low + high) // 2, 2**127 - 1)
        chosen = np.stack([middle >> 64 << 1 | (sign > 0), middle % 2**64], 1).astype(np.uint64).ravel()
        monkeypatch.setattr(gaussian, "words", lambda *_, chosen=chosen: chosen)
        draws().add_noise(0, noisy := totals.clone(), norm=0.5)
        reaches = (sign * (noisy - results) >= 0).numpy()
        low, high = np.where(reaches, middle + 1, low), np.where(reaches, high, middle)
    return low


@pytest.mark.parametrize("sign", [-1, 1])
@pytest.mark.parametrize(("nearest", "furthest", "error"), [(0.01, 9.9, 1e-9), (9.9, 12, 1e-3)])
def test_every_sum_gives_every_result_with_its_normal_probability(monkeypatch, sign, nearest, furthest, error):
    """A result that one sum can give, and its neighbour cannot, would tell them apart."""
    random = np.random.default_rng(0)
    totals = torch.from_numpy(random.normal(size=500) * 10 ** random.uniform(-6, 2, 500)).float()
    results = ((totals + sign * torch.linspace(nearest, furthest, 500)) / UNIT).round() * UNIT
    with_it, without = (draws_that_reach(monkeypatch, totals, results + sign * k * UNIT, sign) for k in (0, 1))
    nodes, weights = np.polynomial.legendre.leggauss(4)
    noises = (results.double() - totals.double()).numpy()[:, None] + nodes * UNIT / 2
    expected = np.exp(-(noises**2) / 2) @ weights * UNIT / 2 / math.sqrt(2 * math.pi)
    np.testing.assert_allclose((with_it - without).astype(float) / 2.0**128, expected, rtol=error)


def a_task(**parts):
    torch.manual_seed(0)
    features, labels = torch.randn(40, 6), torch.randint(3, (40,))
    given = {"factory": lambda: nn.Linear(6, 3), "data": (features, labels), "test": (features.clone(), labels)}
    return make_task("own", loss=functional.cross_entropy, **(given | parts))


SCHEDULE = Training(steps=100, local_batch=10, momentum=0.9, lr=0.1, privacy=50.0, clip_samples=0.5)


def a_trainer(task=None, private=None, recipe=None):
    task, recipe = task or a_task(), recipe or Recipe("", ())
    return Trainer(task, torch.arange(40), 3, 0, SCHEDULE, recipe, "cpu", private=private or draws())


def test_everything_that_a_trainer_returns_comes_from_noisy_sums():
    """The clean sum, with the noise added, divided by the expected size, and nothing of the data besides."""
    trainer, private = a_trainer(), draws()
    theta, drawn = trainer.vector, private.sample(0, 40)
    features, labels = trainer._task.train.take(drawn)
    module, total = nn.Linear(6, 3), torch.zeros(21)
    nn.utils.vector_to_parameters(theta, module.parameters())
    for x, y in zip(features, labels, strict=True):
        loss = functional.cross_entropy(module(x[None]), y[None])
        gradient = torch.cat([part.reshape(-1) for part in torch.autograd.grad(loss, list(module.parameters()))])
        total += gradient * min(1.0, 0.5 / gradient.norm().item())
    noisy = trainer.direction(0) / (1 - 0.9) * 10 - total
    assert noisy.std().item() == pytest.approx(1.0, rel=0.5)
    assert trainer.batch_loss is None
    assert a_trainer().direction(0).equal(trainer.direction(0)), "a restarted node sends the same"
    assert not a_trainer(private=draws(b"t" * 32)).direction(0).equal(trainer.direction(0))


def test_gradients_that_may_have_left_the_node_touch_no_data_again():
    trainer = a_trainer(private=draws(used=2))
    start = trainer.vector
    assert trainer.step(0).equal(start)
    assert trainer.step(1).equal(start)
    assert not trainer.step(2).equal(start)


def test_each_gradient_leaves_the_node_once():
    trainer = a_trainer()
    first, start = trainer.direction(3), trainer.vector
    assert trainer.direction(3).equal(first), "the same again reveals nothing"
    for repeated in (3, 2):
        assert not trainer.direction(repeated, at=start + 1).any()
    assert trainer.direction(4, at=start + 1).any()


def test_trainer_without_draws_only_evaluates():
    trainer = Trainer(a_task(), torch.arange(40), 3, 0, SCHEDULE, device="cpu")
    assert trainer.evaluate().samples == 40
    with pytest.raises(AssertionError, match="only evaluates"):
        trainer.step(0)


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(6, 3)
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x):
        if self.training:
            self.seen += x.detach().sum()
        return super().forward(x)


def normalised():
    return nn.Sequential(
        nn.Unflatten(1, (2, 3)), nn.InstanceNorm1d(2, track_running_stats=True), nn.Flatten(), nn.Linear(6, 3)
    )


WEIGHTED = torch.utils.data.DataLoader(
    torch.utils.data.TensorDataset(torch.randn(40, 6), torch.zeros(40, dtype=torch.int64)),
    10,
    sampler=torch.utils.data.WeightedRandomSampler([1.0] * 40, 40),
)


@pytest.mark.parametrize(
    ("parts", "recipe", "code", "named"),
    [
        ({"test": None}, {}, "privacy.tested-on-training-data", None),
        ({"data": WEIGHTED}, {}, "privacy.weighted-sampler", None),
        ({"factory": normalised}, {}, "privacy.running-statistics", "GroupNorm"),
        ({"factory": Counting}, {}, "privacy.state-without-noise", "seen"),
        ({}, {"batch_grows": True}, "privacy.growing-batches", None),
    ],
)
def test_what_noise_does_not_cover_is_refused(parts, recipe, code, named):
    with raises(code, match=named):
        rehearse(a_trainer(a_task(**parts), recipe=Recipe("", (), **recipe)))


def test_budget_gives_the_noise_and_counts_up_to_it():
    training = SCHEDULE.model_copy(update={"privacy": 4.0})
    budget = plan_budget(training, 100, 40)
    assert budget.each.sample_rate == 0.25
    assert 0 < budget.spent(10) < budget.spent(50) < budget.spent(100) <= 4.0
    assert budget.spent(100) >= 0.99 * 4.0
    private = PrivateSums(budget, b"s" * 32)
    assert private.spent == 0
    private.add_noise(0, torch.zeros(3), 1.0)
    private.add_noise(99, torch.zeros(3), 1.0)
    assert private.spent == budget.spent(100)
    with raises("privacy.delta-too-large", match="delta = 0.05: .* 40 samples"):
        plan_budget(SCHEDULE.model_copy(update={"delta": 0.05}), 100, 40)


SAMPLES, GUESSED = 500, 50
FEATURES, LABELS = 5.0 * torch.eye(SAMPLES), torch.arange(SAMPLES) % 2
"""Each sample moves weights that no other one moves, the worst case for privacy."""


def guess_members(epsilon, seed):
    """Train a model on a random half of the samples; returns how many of its 2·50 guesses an attacker has right.

    It knows all samples and the model before and after the training. It guesses that those samples took part along
    whose gradient the model moved farthest, and that those did not along whose gradient it moved least.
    """
    given = {"factory": lambda: nn.Linear(SAMPLES, 2), "data": (FEATURES, LABELS), "test": (FEATURES.clone(), LABELS)}
    schedule = Training(steps=6, local_batch=125, momentum=0.9, lr=0.1, clip_samples=1.0, privacy=epsilon)
    member = torch.rand(SAMPLES, generator=torch.Generator().manual_seed(seed)) < 0.5
    private = seeded_sums(schedule, Recipe("", ()), SAMPLES, seed, 0)
    trainer = Trainer(
        a_task(**given), member.nonzero()[:, 0], seed, 0, schedule, Recipe("", ()), "cpu", private=private
    )
    start = trainer.module.weight.detach().clone()
    gradients = trainer.module(FEATURES).softmax(1).detach() - functional.one_hot(LABELS)
    for step in range(schedule.steps):
        trainer.adopt(trainer.step(step))
    order = ((start - trainer.module.weight.detach()).T * gradients).sum(1).argsort()
    return int(member[order[-GUESSED:]].sum() + (~member[order[:GUESSED]]).sum())


def proven_epsilon(epsilon, models=10):
    """The least ε that allows so many right guesses, with a confidence of 99 %.

    ε-privacy allows each guess to be right with probability exp(ε) / (1 + exp(ε)), however it is made, and δ adds next
    to nothing. Sources: arXiv 2305.08846; Clopper and Pearson's bound of a probability.
    """
    right, guesses = sum(guess_members(epsilon, seed) for seed in range(models)), 2 * GUESSED * models
    least = betaincinv(right, guesses - right + 1, 0.01)
    return math.log(least / (1 - least))


def test_membership_inference_on_trained_models_stays_under_epsilon_and_beats_it_without_noise():
    assert proven_epsilon(1.0) <= 1.0
    assert proven_epsilon(16.0) > 1.0, "the noise of a larger ε would be noticed"
    assert proven_epsilon(None) > 4.0


def test_seeded_draws_differ_by_node():
    one, other = (seeded_sums(SCHEDULE, Recipe("", ()), 40, 3, node) for node in range(2))
    assert not one.sample(0, 40).equal(other.sample(0, 40))
    assert seeded_sums(SCHEDULE.model_copy(update={"privacy": None}), Recipe("", ()), 40, 3, 0) is None


def sharing(**changes):
    values = {"steps": 25, "local_batch": 100, "momentum": 0.0, "lr": 0.1, "privacy": 1.0, "clip": 1.0}
    return Training(**values | {"noise_multiplier": 5.0} | changes)


def test_with_shared_noise_a_site_draws_fewer_samples_to_keep_its_budget():
    small, large = (plan_budget(sharing(), 25, samples) for samples in (100, 1000))
    assert large.each == Spending(0.1, 5.0, 25, pytest.approx(DELTA / 100 / 25))
    assert small.each.sample_rate == pytest.approx(0.251, abs=1e-3)
    assert 0.99 < small.spent(25) <= 1
    assert plan_budget(sharing(), 25, 100, [Spending(1.0, 20.0, 10)]).each.sample_rate < 0.22
    with raises("privacy.noise-too-low"):
        plan_budget(sharing(noise_multiplier=0.8), 25, 4)


def test_with_shared_noise_a_sum_is_counted_and_gets_no_noise_of_its_own():
    private, total = draws(budget=plan_budget(sharing(), 25, 1000)), torch.ones(5)
    private.add_noise(24, total, 1.0)
    assert total.equal(torch.ones(5))
    assert private.spent == private.budget.spent(25) > 0
    private.add_noise(24, other := torch.full((5,), 2.0), 1.0)
    assert not other.any(), "a second gradient of a round was not paid for"


SHARED = Spending(1.0, 50.0, 2, 1e-9)


def site(gradients, own_batch=None, penalty=None, autocast=False, **changes):
    """Its samples have these gradients at the model 0, and it draws them all."""
    training, length = sharing(**{"local_batch": len(gradients)} | changes), gradients.shape[1]
    data, test = (gradients, torch.arange(len(gradients))), (torch.ones(1, length), -torch.ones(1, dtype=torch.int64))
    task = make_task(
        "chosen", lambda: nn.Linear(length, 1, bias=False), data, lambda out, _: (out + out**2 / 2).mean(), test=test
    )
    private = draws(budget=Budget(1.0, DELTA, SHARED, own_batch or training.local_batch))
    task, indices = replace(task, penalty=penalty), torch.arange(len(gradients))
    return Trainer(task, indices, 0, 0, training, device="cpu", private=private, autocast=autocast)


def descent(gradients, **options):
    return site(gradients, **options).descent(0, torch.zeros(gradients.shape[1]))


@pytest.mark.parametrize("own_batch", [None, 2, 1000])
def test_descent_is_minus_the_sum_in_which_a_sample_counts_one_at_most(own_batch):
    gradients = torch.tensor([[30.0, 40.0, 0.0], [0.0, 0.0, 0.1], [1.0, torch.nan, 1.0], [torch.inf, 1.0, 1.0]])
    found = descent(gradients, own_batch=own_batch, clip_samples=0.5)
    torch.testing.assert_close(found, -torch.tensor([0.6, 0.8, 0.2]))


@pytest.mark.parametrize("own_batch", [None, 3, 1000])
@pytest.mark.parametrize("penalty", [None, lambda vector: vector + 0.3])
def test_one_sample_moves_a_descent_by_one_at_most(own_batch, penalty):
    others = torch.randn(11, 3, generator=torch.Generator().manual_seed(0)) + 1
    options = {"own_batch": own_batch, "penalty": penalty, "clip_samples": 0.5, "clip": 0.2}
    without, *moved = (
        descent(torch.cat([others, torch.tensor([sample])]), **options)
        for sample in ([0.0, 0, 0], [-1e9, -1e9, -1e9], [9.0, -9, 0], [1e30, 0, 0], [torch.nan, 5, 5])
    )
    assert 0.1 < max((each - without).norm() for each in moved) <= 1 + 1e-3


def test_one_sample_moves_a_descent_by_one_at_most_where_the_squares_of_the_mean_underflow():
    """In float32, the norm of the mean leaps from 0 to 3.7e-23 between these two."""
    options = {"clip_samples": 5.24e-23, "clip": 2.6e-23}
    without, within = (
        descent(torch.outer(torch.arange(100) < count, torch.eye(2)[0]), **options) for count in (50, 51)
    )
    assert (within - without).norm() <= 1


def test_norm_too_small_for_float32_is_refused():
    with raises("clipping.norm-too-small", match="clip_samples = 1e-44: "):
        site(torch.ones(2, 3), clip_samples=1e-44)


def test_descent_is_taken_at_the_common_model_and_leaves_no_state():
    gradients, base = torch.eye(3) / 2, torch.tensor([1.0, 0.0, -1.0])
    trainer = site(gradients)
    before = trainer.state()
    trainer.descent(0, -base)
    torch.testing.assert_close(trainer.descent(1, base), -torch.tensor([0.75, 0.5, 0.25]))
    torch.testing.assert_close(trainer.state(), before, rtol=0, atol=0)
    assert trainer.batch_loss is None


def test_shared_noise_refuses_autocast():
    with raises("privacy.autocast-with-shared-noise", match="bfloat16"):
        site(torch.ones(2, 3), autocast=True)


@pytest.mark.parametrize(("multiplier", "told"), [(1.0, True), (30.0, False)])
def test_site_is_told_if_shared_noise_leaves_it_few_samples(multiplier, told):
    values = {"steps": 50, "local_batch": 200, "momentum": 0.0, "lr": 1.0, "privacy": 1.0, "clip": 0.2}
    budget = plan_budget(Training(**values, noise_multiplier=multiplier), 50, 1000)
    assert bool([*budget.shortfall(1000)]) == told
