import math
import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.optim import AdamW
from torch.utils.data import Dataset

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import NonFinite, ShapeMismatch
from p2pnode.training import trainer as trainer_module
from p2pnode.training.datasets.partition import batch, partition
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.task import Task, build
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer
from tests.raising import raises
from tests.randomness import random_state

NODES = 7


@pytest.fixture(autouse=True)
def _one_thread():
    torch.set_num_threads(1)


@pytest.fixture(scope="module")
def digits():
    return build("digits", None)


@pytest.fixture(scope="module")
def noisy(digits):
    """A task whose model has dropout, by module and by function."""

    class Noisy(nn.Module):
        def __init__(self):
            super().__init__()
            self.hidden, self.drop, self.out = nn.Linear(64, 16), nn.Dropout(0.5), nn.Linear(16, 10)

        def forward(self, x):
            return self.out(self.drop(functional.dropout(self.hidden(x), 0.2, self.training)))

    return replace(digits, name="noisy", factory=Noisy)


@pytest.fixture(scope="module")
def normalised(digits):
    """A task whose model has BatchNorm."""
    return replace(
        digits, factory=lambda: nn.Sequential(nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))
    )


OF_A_RECIPE = ("batch_grows", "local_steps", "momentum_placement")
OF_A_SCHEDULE = ("local_batch", "momentum", "lr", "lr_decay_every", "clip", "average_samples", "proximal")


def a_trainer(task, node=0, seed=3, indices=None, device="cpu", **options):
    """A trainer with these options of its recipe, its schedule and its own."""
    recipe = {name: options.pop(name) for name in OF_A_RECIPE if name in options}
    schedule = {name: options.pop(name) for name in OF_A_SCHEDULE if name in options}
    training = Training(**{"steps": 1, "local_batch": 32, "momentum": 0.9, "lr": 0.05} | schedule)
    part = partition(task.train.labels, node, NODES, seed, None) if indices is None else indices
    return Trainer(task, part, seed, node, training, Recipe("", (), **recipe), device, **options)


def advance(trainer, steps):
    for t in steps:
        trainer.adopt(trainer.step(t))


def same_state(trainer, state):
    return all(torch.equal(tensor, state[name]) for name, tensor in trainer.state().items())


def loss_and_gradient(task, vector, t):
    """Of batch t of node 0 at a model, by plain autograd."""
    indices = partition(task.train.labels, 0, NODES, 3, None)
    features, labels = task.train.take(indices[batch(len(indices), 32, 3, 0, t)])
    module = task.model(0)
    nn.utils.vector_to_parameters(vector.clone(), module.parameters())
    loss = functional.cross_entropy(module(features), labels)
    return loss.item(), torch.cat([part.reshape(-1) for part in torch.autograd.grad(loss, list(module.parameters()))])


# Steps.


@pytest.mark.long
@pytest.mark.parametrize(("beta", "local_steps", "mu"), [(0.0, 1, None), (0.99, 1, None), (0.9, 3, None), (0.9, 3, 2)])
def test_steps_of_one_node_are_those_of_torch_sgd(digits, beta, local_steps, mu):
    trainer = a_trainer(digits, lr=0.05, momentum=beta, lr_decay_every=3, local_steps=local_steps, proximal=mu)
    assert trainer.batch_loss is None
    parameter = nn.Parameter(trainer.vector)
    sgd = torch.optim.SGD([parameter], lr=0.05, momentum=beta)
    for t in range(5):
        start = trainer.vector
        sgd.param_groups[0]["lr"] = 0.05 / (1 + t // 3)
        for k in range(local_steps):
            loss, parameter.grad = loss_and_gradient(digits, parameter.detach(), t * local_steps + k)
            parameter.grad += (mu or 0) * (parameter.detach() - start)
            sgd.step()
        stepped = trainer.step(t)
        assert torch.allclose(stepped, parameter, atol=1e-5)
        assert trainer.batch_loss == pytest.approx(loss, rel=1e-4)
        assert torch.equal(trainer.vector, start)
        trainer.adopt(stepped)


@pytest.mark.long
@pytest.mark.parametrize(("optimiser", "local_steps"), [(None, 1), (lambda module: AdamW(module.parameters()), 3)])
def test_mean_of_unequal_nodes_is_weighted_by_their_samples(digits, optimiser, local_steps):
    task, parts = replace(digits, optimiser=optimiser), torch.arange(600).split([100, 200, 300])

    def nodes(**options):
        return [a_trainer(task, i, indices=part, local_steps=local_steps, **options) for i, part in enumerate(parts)]

    plain, weighted = nodes(), nodes(average_samples=200)
    for t in range(5):
        fedavg = sum(len(part) / 600 * node.step(t) for node, part in zip(plain, parts, strict=True))
        mean = torch.stack([node.step(t) for node in weighted]).mean(0)
        torch.testing.assert_close(mean, fedavg, rtol=1e-5, atol=1e-6)
        for node in plain + weighted:
            node.adopt(fedavg)


def test_node_with_far_more_samples_takes_steps_of_twice_the_length(digits):
    plain, large = a_trainer(digits), a_trainer(digits, average_samples=10)
    start = plain.vector
    torch.testing.assert_close(large.step(0) - start, 2 * (plain.step(0) - start))


def test_nodes_share_the_initial_model_but_not_the_batches(digits):
    first, second = a_trainer(digits, node=0), a_trainer(digits, node=1)
    assert torch.equal(first.vector, second.vector)
    assert not torch.equal(first.step(0), second.step(0))


@pytest.mark.long
@pytest.mark.parametrize("name", ["digits", "noisy"])
@pytest.mark.parametrize(("beta", "batch_grows"), [(0.0, True), (0.9, False)])
def test_direction_and_descend_equal_a_step(name, beta, batch_grows, request):
    task = request.getfixturevalue(name)
    whole, halves = (
        a_trainer(task, local_batch=3, momentum=beta, lr_decay_every=2, batch_grows=batch_grows) for _ in range(2)
    )
    for t in range(6):
        vector = whole.step(t)
        assert torch.equal(halves.descend(t, halves.direction(t)), vector)
        whole.adopt(vector)
        halves.adopt(vector)
        assert same_state(halves, whole.state())


def test_adopt_keeps_the_momentum_of_the_last_direction(digits):
    trainer = a_trainer(digits, momentum=0.75)
    first = trainer.direction(0)
    trainer.adopt(trainer.vector)
    assert torch.equal(trainer.state()["momentum"], first)
    gradient = a_trainer(digits, momentum=0.0).direction(1)  # of the same θ, the initial one
    trainer.direction(2)
    second = trainer.direction(1)
    torch.testing.assert_close(second, 0.75 * first + 0.25 * gradient)
    trainer.adopt(trainer.vector)
    assert torch.equal(trainer.state()["momentum"], second)


def test_abandoned_steps_leave_no_trace(digits):
    trainer = a_trainer(digits)
    advance(trainer, range(2))
    before = trainer.state()
    direction = trainer.direction(2)
    vector = trainer.descend(2, direction)
    assert same_state(trainer, before)
    assert torch.equal(trainer.direction(2), direction)
    assert torch.equal(trainer.descend(2, direction), vector)
    assert torch.equal(trainer.step(2), vector)
    assert same_state(trainer, before)


def test_agreed_direction_moves_the_model_but_not_the_workers_momentum(digits):
    trainer = a_trainer(digits, lr=0.05, lr_decay_every=2)
    own = trainer.direction(2)
    agreed = torch.linspace(-1, 1, digits.dimension)
    vector = trainer.descend(2, agreed)
    torch.testing.assert_close(vector, trainer.vector - 0.25 * agreed)
    trainer.adopt(vector)
    assert torch.equal(trainer.state()["momentum"], own)


@pytest.mark.parametrize("beta", [0.0, 0.9])
def test_returned_vectors_share_no_memory_with_the_trainer(digits, beta):
    trainer = a_trainer(digits, momentum=beta)
    before, direction = trainer.state(), trainer.direction(0)
    expected = direction.clone()
    for made in (trainer.descend(0, direction), trainer.step(0), direction):
        assert (made.shape, made.dtype, made.device.type) == ((4_810,), torch.float32, "cpu")
        assert not made.requires_grad
        made.fill_(float("nan"))
    assert same_state(trainer, before)
    trainer.adopt(before["model"])
    assert torch.equal(trainer.state()["momentum"], expected)


@pytest.mark.parametrize(
    "use",
    [
        lambda trainer, vector: trainer.descend(0, vector),
        lambda trainer, vector: trainer.adopt(vector),
        lambda trainer, vector: trainer.direction(0, at=vector),
        lambda trainer, vector: trainer.supply(0, vector),
        lambda trainer, vector: trainer.prefetch_gradient(0, vector),
    ],
    ids=["descend", "adopt", "direction", "supply", "prefetch"],
)
def test_vector_of_another_model_is_rejected_and_changes_nothing(digits, use):
    trainer, fresh = a_trainer(digits), a_trainer(digits)
    for wrong in (torch.zeros(1), torch.zeros(4_810, dtype=torch.float64)):
        with pytest.raises(ShapeMismatch):
            use(trainer, wrong)
    assert same_state(trainer, fresh.state())
    assert torch.equal(trainer.step(0), fresh.step(0))


# Personal parameters.


def with_a_head(task, labels_moved=0, **changes):
    """A task whose labels are other classes, and whose model ends in a head with BatchNorm."""

    def factory():
        return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Sequential(nn.BatchNorm1d(32), nn.Linear(32, 10)))

    train, test = (each.relabelled(lambda labels: (labels + labels_moved) % 10) for each in (task.train, task.test))
    return replace(task, name="headed", factory=factory, train=train, test=test, **changes)


@pytest.mark.long
def test_personal_head_learns_what_no_common_one_can(digits):
    def worst_accuracy(personal):
        nodes = [a_trainer(with_a_head(digits, 3 * i, personal=personal), i, lr=0.2) for i in range(3)]
        for t in range(25):
            mean = torch.stack([node.step(t) for node in nodes]).mean(0)
            for node in nodes:
                node.adopt(mean)
        return len(mean), min(node.evaluate().accuracy for node in nodes)

    size, common = worst_accuracy(None)
    shared_size, personal = worst_accuracy("2")
    assert (size, shared_size) == (65 * 32 + 2 * 32 + 33 * 10, 65 * 32)
    assert common < 0.5
    assert personal > 0.9


@pytest.mark.long
@pytest.mark.parametrize("optimiser", [None, lambda module: AdamW(module.parameters())])
def test_personal_part_takes_full_steps_and_repeats_them_after_a_restart(digits, optimiser):
    task = with_a_head(digits, optimiser=optimiser)
    options = {"local_steps": 2, "proximal": 9, "average_samples": 1000}  # of the exchanged part only
    vector, node = a_trainer(task, local_steps=2).step(0), a_trainer(replace(task, personal="2"), **options)
    exchanged = vector[: 65 * 32]
    node.step(5)  # abandoned
    assert not torch.allclose(node.step(0), exchanged, atol=1e-4)
    node.adopt(exchanged)
    assert torch.equal(node.vector, exchanged)
    state = node.state()
    assert torch.equal(torch.cat([state["model"], state["personal"]]), vector)

    restarted = a_trainer(replace(task, personal="2"), **options)
    restarted.step(9)
    restarted.restore(state)
    restarted.adopt(exchanged)
    assert torch.equal(restarted.state()["personal"], state["personal"])
    restarted.restore(state)
    advance(node, (1, 2))
    advance(restarted, (1, 2))
    assert all(torch.equal(restarted.state()[part], node.state()[part]) for part in ("model", "personal"))


# Batches.


@pytest.fixture
def seen(digits):
    """A task whose labels are row numbers, and the list of the rows of every batch."""
    rows = []

    def loss(outputs, labels):
        rows.append(labels.tolist())
        return outputs.square().mean()

    numbered = digits.train.relabelled(lambda labels: torch.arange(len(labels)))
    return replace(digits, train=numbered, loss=loss), rows


@pytest.mark.parametrize(
    ("grows", "sizes"), [(True, [4, 4, 4, 5, 6, 101, 204, 205, 205, 205]), (False, [4] * 10)], ids=["growing", "fixed"]
)
def test_batch_size_grows_with_the_step_only_if_asked(seen, grows, sizes):
    task, rows = seen
    trainer = a_trainer(task, local_batch=4, batch_grows=grows)
    for t in (0, 1, 3, 4, 5, 100, 203, 204, 205, 10**9):
        trainer.step(t)
    assert [len(batch_rows) for batch_rows in rows] == sizes


def test_rows_of_a_growing_batch_depend_only_on_seed_node_and_step(seen):
    task, rows = seen

    def growing(seed, node):
        return a_trainer(task, node, seed, torch.arange(205), local_batch=4, batch_grows=True)

    advance(growing(3, 0), range(12))
    restarted = growing(3, 0)
    for t in (11, 2, 11):
        restarted.direction(t)
    assert rows[12:] == [rows[11], rows[2], rows[11]]
    growing(4, 0).direction(2)
    growing(3, 1).direction(2)
    assert len({tuple(rows[which]) for which in (0, 1, 2, 3, 15, 16)}) == 6


def test_weighted_samples_are_drawn_in_proportion_and_again_after_a_restart(seen):
    task, rows = seen
    weights = torch.zeros(len(task.train))
    weights[[3, 8, 900]] = torch.tensor([1.0, 3.0, 9.0])
    task.train.weights = weights
    for _ in range(2):
        a_trainer(task, indices=torch.arange(100), local_batch=100).step(7)  # sample 900 is another node's
    assert rows[0] == rows[1]
    assert set(rows[0]) == {3, 8}
    assert 65 <= rows[0].count(8) <= 85
    with raises("data.sampler-weights-zero"):
        a_trainer(task, indices=torch.arange(100, 200))


def test_batch_must_fit_the_nodes_part(digits):
    with raises("data.fewer-samples-than-batch", match="local_batch: .* 205"):
        a_trainer(digits, local_batch=206)
    assert a_trainer(digits, local_batch=205).step(0).isfinite().all()


OF_THIS_FILE = np.random.default_rng(0)
DRAWS = {
    "torch": lambda _: torch.randn(64),
    "numpy": lambda _: torch.tensor(np.random.rand(64)),
    "python": lambda _: torch.full([64], random.random()),
    "of the file": lambda _: torch.tensor(OF_THIS_FILE.random(64)),
    "of the data set": lambda data: torch.rand(64, generator=data.transforms[0]["generator"]),
}


@pytest.mark.long
@pytest.mark.parametrize("draw", DRAWS.values(), ids=DRAWS)
def test_random_samples_depend_only_on_seed_node_and_step(digits, draw):
    class Augmented(Dataset):
        def __init__(self):
            self.transforms = [{"generator": torch.Generator()}]

        def __len__(self):
            return len(digits.train)

        def __getitem__(self, row):
            noise.append(draw(self))
            return digits.train.take(torch.tensor([row]))[0][0].double() + noise[-1], 0

    task, noise = replace(digits, name="noisy", train=Samples(Augmented()), test=Samples(Augmented())), []

    def drawn(node, read):
        noise.clear()
        before = random_state()
        read(a_trainer(task, node=node, indices=torch.arange(200)))
        assert random_state() == before
        return noise[0]

    reads = [lambda one: one.minibatch(4), lambda one: one.minibatch(5)]
    numbers = [drawn(node, read) for read in reads for node in (0, 1, 0, 1)]
    for first, second in ((0, 2), (1, 3), (4, 6), (5, 7)):
        assert torch.equal(numbers[first], numbers[second])
    assert len({float(number[0]) for number in numbers}) == 4


# State.


@pytest.mark.long
@pytest.mark.parametrize("name", ["digits", "noisy"])
@pytest.mark.parametrize(
    ("half", "options"), [(Trainer.step, {}), (Trainer.direction, {"local_batch": 2, "batch_grows": True})]
)
def test_restored_trainer_repeats_its_steps_exactly(name, half, options, request):
    task = request.getfixturevalue(name)
    trainer = a_trainer(task, **options)
    advance(trainer, range(3))
    state = trainer.state()
    expected = [half(trainer, 3), half(trainer, 4)]

    torch.manual_seed(1234)
    restored = a_trainer(task, **options)
    restored.direction(9)
    restored.restore(state)
    restored.evaluate(limit=10)
    restored.adopt(state["model"])
    assert same_state(restored, state)
    assert all(torch.equal(half(restored, t), vector) for t, vector in zip((3, 4), expected, strict=True))


def test_dropout_is_active_only_in_steps_and_keeps_global_randomness(noisy):
    trainer = a_trainer(noisy)
    assert trainer.evaluate() == trainer.evaluate()
    torch.manual_seed(5)
    before = torch.get_rng_state()
    trainer.step(0)
    assert torch.equal(torch.get_rng_state(), before)
    hidden = torch.rand(4, 64)
    assert not torch.equal(trainer.module(hidden), trainer.module(hidden))


def test_state_is_a_copy_unless_asked_otherwise(digits):
    trainer = a_trainer(digits)
    state = trainer.state()
    assert set(state) == {"model", "momentum"}
    advance(trainer, range(2))
    assert not state["momentum"].any()
    assert not torch.equal(state["model"], trainer.vector)
    live = trainer.state(copied=False)
    assert same_state(trainer, live)
    assert live["model"].data_ptr() == trainer._model.vector.data_ptr()
    assert live["momentum"].data_ptr() == trainer.state(copied=False)["momentum"].data_ptr()


@pytest.mark.parametrize("name", ["model", "momentum"])
def test_state_of_another_model_is_rejected_completely(digits, name):
    trainer = a_trainer(digits)
    trainer.step(0)
    before = trainer.state()
    bad = {"model": torch.ones(4_810), "momentum": torch.ones(4_810)} | {name: torch.ones(4_811)}
    with pytest.raises(ShapeMismatch):
        trainer.restore(bad)
    assert same_state(trainer, before)


# Non-finite numbers.


@pytest.mark.parametrize("half", [Trainer.step, Trainer.direction])
@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_non_finite_gradient_is_rejected_and_leaves_no_trace(digits, bad, half):
    poisoned = []
    loss = functional.cross_entropy
    trainer = a_trainer(replace(digits, loss=lambda x, y: loss(x, y) * (bad if poisoned else 1)))
    clean = a_trainer(digits)
    advance(trainer, range(2))
    advance(clean, range(2))
    before = trainer.state()
    for abandoned in (False, True):  # both steps write to the same gradient memory
        if abandoned:
            half(trainer, 2)
        poisoned.append(True)
        with raises("training.non-finite", NonFinite, match="step 3"):
            half(trainer, 3)
        poisoned.clear()
        trainer.adopt(before["model"])
        assert same_state(trainer, before)
    assert torch.equal(half(trainer, 2), half(clean, 2))


@pytest.mark.parametrize("bad", [float("nan"), float("-inf"), 3e38])
def test_non_finite_result_of_a_direction_is_rejected_and_leaves_no_trace(digits, bad):
    trainer = a_trainer(digits, lr=0.2)
    own = trainer.direction(0)
    before = trainer.state()
    direction = torch.zeros(4_810)
    direction[4_321] = bad
    with raises("training.non-finite", NonFinite, match="step 7"):
        trainer.descend(7, direction)
    assert same_state(trainer, before)
    trainer.adopt(trainer.descend(0, own))
    assert torch.equal(trainer.state()["momentum"], own)


def test_non_finite_local_step_keeps_model_and_momentum(digits):
    trainer = a_trainer(digits, local_steps=3)
    before, healthy, calls = trainer.state(), trainer._gradient, []

    def gradient(t):
        calls.append(t)
        return healthy(t) if len(calls) < 3 else torch.full((4_810,), math.inf)

    trainer._gradient = gradient
    with pytest.raises(NonFinite):
        trainer.step(0)
    trainer.adopt(trainer.vector)
    assert same_state(trainer, before)
    assert calls == [0, 1, 2]


# Evaluation.


@pytest.mark.parametrize(("limit", "samples"), [(None, 360), (7, 7), (10_000, 360)])
def test_evaluation_is_the_mean_over_the_chosen_test_samples(digits, limit, samples):
    trainer = a_trainer(digits)
    features, labels = digits.test.take(torch.cat(digits.test.batches(360, limit)))
    outputs = digits.model(3)(features).detach()
    evaluation = trainer.evaluate(limit)
    assert evaluation.accuracy == pytest.approx(float((outputs.argmax(1) == labels).double().mean()))
    assert evaluation.loss == pytest.approx(float(functional.cross_entropy(outputs, labels)), rel=1e-5)
    assert evaluation.samples == samples


def test_model_that_differentiates_its_own_energy_is_evaluated():
    """As potentials of molecules do for forces, here −x for the energy |x|²/2. Without a graph of the parameters."""

    class Forces(nn.Module):
        def __init__(self):
            super().__init__()
            self.scale, self.norm = nn.Parameter(torch.ones(())), nn.BatchNorm1d(3)

        def forward(self, x):
            self.norm(x)
            x.requires_grad_()
            energy = self.scale * x.pow(2).sum() / 2
            return -torch.autograd.grad(energy, x, create_graph=self.training)[0]

    def error(forces, expected):
        assert not forces.requires_grad
        return (forces - expected).abs().max()

    x = torch.randn(300, 3, generator=torch.Generator().manual_seed(0))
    trainer = a_trainer(make_task("forces", Forces, (x, -x), functional.mse_loss, metric=error))
    assert trainer.evaluate().accuracy == 0
    assert all(parameter.requires_grad for parameter in trainer.module.parameters())


def test_aborted_evaluation_returns_the_samples_so_far(digits, monkeypatch):
    monkeypatch.setattr(trainer_module, "EVALUATION_BATCH", 100)
    trainer = a_trainer(digits)
    answers = iter([False, True])
    partial = trainer.evaluate(abort=lambda: next(answers))
    assert partial == a_trainer(replace(digits, test=Samples(digits.test.take(torch.arange(200))))).evaluate()
    assert partial.samples == 200


@pytest.mark.long
def test_batch_norm_is_evaluated_with_the_nodes_own_data(normalised):
    trainer, late = a_trainer(normalised), a_trainer(normalised)
    advance(trainer, range(30))
    late.adopt(trainer.vector)  # as after a restart
    first = trainer.evaluate()
    assert first == late.evaluate() == trainer.evaluate()
    assert first.accuracy > 0.8
    elsewhere = a_trainer(normalised, node=1)
    elsewhere.adopt(trainer.vector)
    assert elsewhere.evaluate().loss == pytest.approx(first.loss, rel=0.2)
    assert elsewhere.evaluate() != first


@pytest.mark.long
def test_digits_defaults_learn_with_a_trimmed_mean_under_attack(digits):
    """Six honest nodes of seven. The Byzantine node mirrors the honest steps."""
    defaults = TASKS["digits"]
    schedule = {name: getattr(defaults, name) for name in ("local_batch", "momentum", "lr", "lr_decay_every")}
    trainers = [a_trainer(digits, node, 0, **schedule) for node in range(6)]
    for t in range(defaults.steps):
        honest = torch.stack([trainer.step(t) for trainer in trainers])
        attack = trainers[0].vector * 2 - honest.mean(0)
        aggregate = torch.cat([honest, attack[None]]).sort(0).values[1:-1].mean(0)
        for trainer in trainers:
            trainer.adopt(aggregate)
    assert trainers[0].evaluate().accuracy >= 0.95


# Options.


def test_micro_batches_give_the_gradient_of_the_whole_batch(digits):
    whole, pieces = a_trainer(digits), a_trainer(digits, micro_batches=5)
    assert torch.allclose(whole.step(3), pieces.step(3), atol=1e-6)
    assert pieces.batch_loss == pytest.approx(whole.batch_loss, rel=1e-5)
    sizes = []
    watched = replace(digits, loss=lambda outputs, labels: sizes.append(len(labels)) or outputs.mean())
    for local_batch, expected in ((32, [7, 7, 7, 7, 4]), (2, [1, 1])):
        a_trainer(watched, local_batch=local_batch, micro_batches=5).step(0)
        assert sizes == expected
        sizes.clear()


def test_autocast_computes_in_bfloat16_and_keeps_float32(digits):
    dtypes = []

    def loss(outputs, labels):
        dtypes.append(outputs.dtype)
        return functional.cross_entropy(outputs, labels)

    task = replace(digits, loss=loss)
    plain, mixed = a_trainer(task).step(0), a_trainer(task, autocast=True).step(0)
    assert dtypes == [torch.float32, torch.bfloat16]
    assert mixed.dtype == torch.float32
    assert not torch.equal(plain, mixed)
    assert torch.allclose(plain, mixed, atol=1e-2)


def test_update_momentum_follows_the_agreed_directions(digits):
    trainer = a_trainer(digits, momentum_placement="update", momentum=0.9)
    momentum, random = torch.zeros(4_810), torch.Generator().manual_seed(1)
    for t in range(4):
        plain = a_trainer(digits, momentum=0.0)
        plain.adopt(trainer.vector)
        assert torch.equal(trainer.direction(t), plain.direction(t)), "the gradient is exchanged"
        agreed = torch.randn(4_810, generator=random)
        momentum = torch.lerp(momentum, agreed, 0.1)
        expected = trainer.vector - 0.5 * momentum
        assert torch.equal(trainer.descend(t, agreed), trainer.descend(t, agreed)), "repeatable"
        assert torch.allclose(trainer.descend(t, agreed), expected, atol=1e-6)
        trainer.adopt(trainer.descend(t, agreed))
        assert torch.allclose(trainer.state()["momentum"], momentum)


@pytest.mark.parametrize("clip", [1e-3, 0.5, 100.0])
def test_gradient_is_clipped_before_it_enters_the_momentum(digits, clip):
    trainer, free = a_trainer(digits, momentum=0.0, clip=clip), a_trainer(digits, momentum=0.0)
    clipped, gradient = trainer.direction(0), free.direction(0)
    norm = float(torch.linalg.vector_norm(gradient))
    assert float(torch.linalg.vector_norm(clipped)) == pytest.approx(min(norm, clip), rel=1e-5)
    assert torch.allclose(clipped / clipped.norm(), gradient / gradient.norm(), atol=1e-6)
    trainer.supply(1, torch.zeros(4_810))
    assert torch.equal(trainer.direction(1), torch.zeros(4_810)), "not a number otherwise"


@pytest.mark.parametrize("channels", [1, 3])
def test_channels_last_changes_only_the_memory_layout(channels):
    def trained(*, channels_last):
        """The trainer of a task of small images, and the strides that its module receives."""
        strides = set()

        class Watched(nn.Conv2d):
            def forward(self, x):
                strides.add(x.stride())
                return super().forward(x)

        def factory():
            return nn.Sequential(Watched(channels, 4, 3), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(4 * 3 * 2, 10))

        images = torch.randn(80, channels, 8, 6, generator=torch.Generator().manual_seed(1))
        train, test = Samples((images[:60], torch.arange(60) % 10)), Samples((images[60:], torch.arange(20) % 10))
        task = Task("pictures", factory, functional.cross_entropy, None, train, test, channels_last=channels_last)
        return a_trainer(task, indices=torch.arange(60), local_batch=30), strides

    (plain, plain_strides), (quick, quick_strides) = trained(channels_last=False), trained(channels_last=True)
    torch.testing.assert_close(quick.step(0), plain.step(0), rtol=1e-5, atol=1e-6)
    assert quick.evaluate().accuracy == plain.evaluate().accuracy
    assert plain_strides == {(channels * 48, 48, 6, 1)}
    assert quick_strides == {(channels * 48, 1, 6 * channels, channels)}


@pytest.mark.parametrize("options", [{}, {"micro_batches": 5}, {"device": "cpu,cpu"}])
def test_samples_may_be_mappings_and_the_loss_the_models_own(digits, options):
    class Own(nn.Linear):
        """As `transformers` has them."""

        def forward(self, x, labels):
            logits = super().forward(x)
            return logits if "device" in options else {"loss": functional.cross_entropy(logits, labels), "a": logits}

    def loss(outputs, batch):
        return functional.cross_entropy(outputs, batch["labels"]) if "device" in options else outputs["loss"]

    def named(samples):
        return Samples([{"x": x, "labels": y} for x, y in zip(*samples.take(torch.arange(300)), strict=True)])

    plain = replace(digits, factory=lambda: nn.Linear(64, 10), test=Samples(digits.train.take(torch.arange(300))))
    own = replace(digits, factory=lambda: Own(64, 10), loss=loss, train=named(digits.train), test=named(digits.train))
    one, other = (a_trainer(task, indices=torch.arange(200), **options) for task in (plain, own))
    for t in range(3):
        stepped = one.step(t)
        assert torch.equal(other.step(t), stepped)
        one.adopt(stepped)
        other.adopt(stepped)
    assert other.evaluate().accuracy == one.evaluate(300).accuracy


# Gradients computed elsewhere or earlier.


def test_gradient_can_be_computed_at_another_model(digits):
    trainer, elsewhere = a_trainer(digits, momentum=0.0), a_trainer(digits, momentum=0.0)
    start, point = trainer.vector, a_trainer(digits).step(5)
    elsewhere.adopt(point)
    assert torch.equal(trainer.direction(2, at=point), elsewhere.direction(2))
    assert torch.equal(trainer.vector, start)


def test_supplied_gradient_is_used_once(digits):
    trainer, own = a_trainer(digits, momentum=0.0), a_trainer(digits, momentum=0.0)
    given = torch.ones(4_810)
    trainer.supply(3, given)
    assert torch.equal(trainer.direction(2), own.direction(2))
    assert torch.equal(trainer.direction(3), given)
    assert torch.equal(trainer.direction(3), own.direction(3))


@pytest.mark.parametrize(("of", "clip"), [("digits", None), ("noisy", 0.01)])
def test_prefetched_gradient_is_applied_to_the_current_model(request, of, clip):
    task = request.getfixturevalue(of)
    one, same = a_trainer(task, clip=clip), a_trainer(task, clip=clip)
    advance(one, range(3))
    advance(same, range(3))
    before, elsewhere = one.state(), one.vector + 0.1
    one.prefetch_gradient(3, elsewhere)
    assert same_state(one, before)
    agreed = one.vector - 0.2
    one.adopt(agreed)
    same.adopt(agreed)
    assert torch.equal(one.step(3), same.descend(3, same.direction(3, elsewhere)))
    assert torch.equal(one.step(3), same.step(3)), "used once"


def test_prefetching_keeps_the_momentum_of_the_current_step(digits):
    one, same = a_trainer(digits), a_trainer(digits)
    advance(one, range(2))
    advance(same, range(2))
    half = one.step(2)
    one.prefetch_gradient(3, half)
    one.adopt(half)
    same.adopt(same.step(2))
    assert same_state(one, same.state())


def test_prefetched_gradient_is_not_used_after_a_restore(digits):
    trainer = a_trainer(digits)
    fresh, state = trainer.step(3), trainer.state()
    trainer.prefetch_gradient(3, trainer.vector + 0.1)
    trainer.restore(state)
    assert torch.equal(trainer.step(3), fresh)


# Devices.


class Intricate(nn.Module):
    """Has tied, frozen and bfloat16 parameters, and a constant."""

    def __init__(self):
        super().__init__()
        self.first, self.again, self.frozen = nn.Linear(64, 64), nn.Linear(64, 64), nn.Linear(64, 64)
        self.again.weight = self.first.weight
        self.frozen.requires_grad_(False)
        self.narrow, self.out = nn.Linear(64, 64, dtype=torch.bfloat16), nn.Linear(64, 10)
        self.register_buffer("scale", torch.tensor(0.5))

    def forward(self, x):
        x = self.frozen(self.again(self.first(x).relu())) * self.scale
        return self.out(self.narrow(x.bfloat16()).float())


def of_pairs(outputs, labels):
    """A loss that is not a mean over samples."""
    return (torch.cdist(outputs, outputs) * (labels[:, None] == labels)).mean()


@pytest.mark.long
@pytest.mark.parametrize("local_batch", [1, 33])
@pytest.mark.parametrize(
    ("change", "options"),
    [
        ({}, {}),
        ({}, {"micro_batches": 5}),
        ({}, {"autocast": True}),
        ({}, {"local_steps": 3, "clip": 0.5}),
        ({"factory": Intricate}, {}),
        ({"loss": of_pairs}, {}),
    ],
)
def test_several_devices_compute_the_gradient_of_one(digits, change, options, local_batch):
    task = replace(digits, **change)
    one, three = (
        a_trainer(task, local_batch=local_batch, momentum=0.0, device=device, **options)
        for device in ("cpu", "cpu, cpu,cpu")
    )
    close = 1e-2 if change.get("factory") or options.get("autocast") else 1e-4
    for t in range(3):
        mine, theirs = one.direction(t), three.direction(t)
        assert torch.linalg.vector_norm(mine - theirs) <= close * torch.linalg.vector_norm(mine)
        assert three.batch_loss == pytest.approx(one.batch_loss, rel=close, abs=1e-6)
        moved = one.step(t)
        one.adopt(moved)
        three.adopt(moved)


def test_each_device_computes_a_part_of_every_batch(digits):
    sizes = []

    class Watched(nn.Linear):
        def forward(self, x):
            sizes.append((id(self), len(x)))
            return super().forward(x)

    task = replace(digits, factory=lambda: Watched(64, 10))
    a_trainer(task, local_batch=32, device="cpu,cpu,cpu").step(0)
    assert [size for _, size in sizes] == [11, 11, 10]
    assert len({model for model, _ in sizes}) == 3


def test_several_devices_repeat_steps_exactly_with_dropout(noisy):
    trainer, again = (a_trainer(noisy, device="cpu,cpu") for _ in range(2))
    advance(trainer, range(3))
    again.restore(trainer.state())
    assert torch.equal(trainer.step(3), again.step(3))


def test_batch_norm_uses_the_statistics_of_each_devices_part(normalised):
    trainer = a_trainer(normalised, lr=0.5, momentum=0.0, device="cpu,cpu")
    halves = a_trainer(normalised, lr=0.5, momentum=0.0, micro_batches=2)
    assert torch.allclose(trainer.direction(0), halves.direction(0), atol=1e-6)
    advance(trainer, range(30))
    assert trainer.evaluate().accuracy > 0.8
    for options in ({"local_batch": 3}, {"micro_batches": 16}):
        with raises("device.too-few-samples-each"):
            a_trainer(normalised, device="cpu,cpu", **options)


@pytest.mark.parametrize("made", [lambda x: x.mean(), lambda x: x.T, lambda x: (x, x)])
def test_outputs_without_one_row_per_sample_are_rejected_for_several_devices(digits, made):
    class Strange(nn.Linear):
        def forward(self, x):
            return made(super().forward(x))

    task = replace(digits, factory=lambda: Strange(64, 10))
    with raises("device.outputs-not-joinable"):
        a_trainer(task, device="cpu,cpu").step(0)


def test_model_that_cannot_be_copied_is_rejected_for_several_devices(digits):
    class Single(nn.Linear):
        def __deepcopy__(self, memo):
            raise TypeError("not copyable")

    task = replace(digits, factory=lambda: Single(64, 10))
    a_trainer(task)
    with raises("model.not-copyable", match="not copyable.*one device"):
        a_trainer(task, device="cpu,cpu")
