from dataclasses import replace

import pytest
import torch
from torch import nn

from p2pnode.config.genesis import Training
from p2pnode.training import batched_gradients as computing
from p2pnode.training.batched_gradients import BatchedGradients
from p2pnode.training.datasets.partition import partition
from p2pnode.training.tasks.task import build, lenet
from p2pnode.training.trainer import Trainer
from tests.raising import raises

pytestmark = pytest.mark.long


SEED, NODES, BATCH = 3, 5, 16
STEP = 7

ROUNDING = 1e-6
"""Relative to the largest element of a gradient."""


@pytest.fixture(autouse=True)
def _one_thread():
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def task(factory=None):
    digits = build("digits", None)
    return digits if factory is None else replace(digits, factory=factory)


def trainers(of, batches=(BATCH,) * NODES):
    """One trainer per node, each at its own model."""
    made = []
    for node, size in enumerate(batches):
        part = partition(of.train.labels, node, len(batches), SEED, None)
        schedule = Training(steps=9, local_batch=size, momentum=0.0, lr=0.5)
        one = Trainer(of, part, SEED, node, schedule, device="cpu")
        one.adopt(one.vector + 0.01 * torch.randn(len(one.vector), generator=torch.Generator().manual_seed(node)))
        made.append(one)
    return made


def supplied(batched, *of):
    """Gradients from the batch, and from each trainer alone, at different steps."""
    together, alone = trainers(*of), trainers(*of)
    batched.supply([(one, STEP + node) for node, one in enumerate(together)])
    return [[one.direction(STEP + node) for node, one in enumerate(some)] for some in (together, alone)]


def assert_close(ours, theirs):
    for one, other in zip(ours, theirs, strict=True):
        assert (one - other).abs().max() <= ROUNDING * other.abs().max()
        assert other.abs().max() > 0.01


def small_convolution():
    return nn.Sequential(
        nn.Unflatten(1, (1, 8, 8)),
        nn.Conv2d(1, 4, 3),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(36, 10),
    )


@pytest.mark.parametrize("factory", [None, small_convolution], ids=["perceptron", "convolution"])
def test_batch_matches_the_trainers_within_rounding(factory):
    of = task(factory)
    assert_close(*supplied(BatchedGradients(of), of))


def test_mini_batches_are_grouped_by_size(monkeypatch):
    of = task()
    monkeypatch.setattr(BatchedGradients, "_share", None)
    assert_close(*supplied(BatchedGradients(of), of, (16, 8, 16, 4, 8)))


def test_large_batch_is_split_into_chunks(monkeypatch):
    of, seen = task(), []
    whole = supplied(BatchedGradients(of), of)[0]
    monkeypatch.setattr(computing, "CHUNK_NUMBERS_MAX", 2 * (3 * of.dimension + 64 * 64 * BATCH))
    batching = computing.vmap
    monkeypatch.setattr(
        computing, "vmap", lambda f, chunk_size: seen.append(chunk_size) or batching(f, chunk_size=chunk_size)
    )
    assert_close(supplied(BatchedGradients(of), of)[0], whole)
    assert seen == [2]


@pytest.mark.parametrize("workers", [1, 3])
def test_parallel_gradients_match_the_trainers_exactly(monkeypatch, workers):
    monkeypatch.setattr(computing, "BATCHED_PARAMETERS_MAX", 0)
    monkeypatch.setattr(computing, "vmap", None)
    of = task(small_convolution)
    ours, theirs = supplied(BatchedGradients(of, workers=workers), of)
    assert all(one.equal(other) for one, other in zip(ours, theirs, strict=True))


def test_traced_pass_serves_the_first_size_of_batch_with_the_trainers_bits(monkeypatch):
    monkeypatch.setattr(computing, "BATCHED_PARAMETERS_MAX", 0)
    sizes, loss = [], task().loss
    of = replace(task(), loss=lambda outputs, labels: sizes.append(len(labels)) or loss(outputs, labels))
    ours, theirs = supplied(BatchedGradients(of), of, batches := (16, 16, 8, 16, 16))
    assert all(one.equal(other) for one, other in zip(ours, theirs, strict=True))
    assert sizes == [16, 8, *batches]
    BatchedGradients(of).supply([(trainers(of, batches)[0], STEP)])
    assert sizes == [16, 8, *batches], "a later trial does not trace again"


def test_replay_begins_with_fresh_constants():
    replay = computing.traced(lambda x: torch.tensor([1.0, 2.0]).add_(x), torch.ones(2))
    assert [replay(torch.full([2], 3.0)).tolist() for _ in range(3)] == [[4, 5]] * 3


def test_replay_follows_writes_through_views_and_copies():
    def function(x):
        zeros, copied = torch.zeros(2, 2), torch.ops.aten.mul.Scalar(x, 1)
        zeros[0].add_(x)
        copied.neg_()
        return zeros * 2, copied + x, torch.ones(2)

    replay = computing.traced(function, torch.ones(2))
    for x in torch.arange(6.0).view(3, 2):
        for replayed, expected in zip(replay(x), function(x), strict=True):
            assert replayed.equal(expected)
            replayed.fill_(7)


def test_replay_skips_unused_results_and_constants():
    replay = computing.traced(lambda x: (x.exp(), x + torch.arange(2).sin())[1], x := torch.ones(2))
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        replay(x)
    assert [event.name for event in profile.events() if event.name.startswith("aten::")] == ["aten::add"]


def test_function_that_branches_on_a_value_is_not_traced():
    with pytest.raises(RuntimeError, match="replay cannot follow"):
        computing.traced(lambda x: x if x.sum() > 0 else -x, torch.ones(2))


def test_size_limit_separates_digits_from_lenet():
    assert task().dimension <= computing.BATCHED_PARAMETERS_MAX < sum(p.numel() for p in lenet().parameters())


@pytest.mark.parametrize("batched", [True, False])
def test_supplied_gradient_is_used_for_one_step(monkeypatch, batched):
    monkeypatch.setattr(computing, "BATCHED_PARAMETERS_MAX", 10**9 if batched else 0)
    of = task()
    one = trainers(of)[0]
    BatchedGradients(of).supply([(one, STEP)])
    with monkeypatch.context() as patch:
        patch.setattr(one, "minibatch", lambda t: pytest.fail("computed by itself"))
        one.step(STEP)
    assert one.direction(STEP + 1).equal(trainers(of)[0].direction(STEP + 1))


class _Branching(nn.Linear):
    """Has a data-dependent branch, which vmap does not support."""

    def forward(self, features):
        return super().forward(features) * (2.0 if self.weight.sum() > 1000 else 1.0)


@pytest.mark.parametrize("batched", [True, False])
def test_model_that_is_not_built_in_is_left_to_its_trainer(monkeypatch, batched):
    monkeypatch.setattr(computing, "BATCHED_PARAMETERS_MAX", 10**9 if batched else 0)
    of = replace(task(lambda: nn.Sequential(nn.Dropout(0.5), nn.Linear(64, 10))), name="own")
    outside = torch.get_rng_state()
    ours, theirs = supplied(BatchedGradients(of, workers=2), of)
    assert all(one.equal(other) for one, other in zip(ours, theirs, strict=True))
    assert torch.get_rng_state().equal(outside)


def test_model_unsupported_by_vmap_runs_in_parallel():
    of = task(lambda: _Branching(64, 10))
    batched = BatchedGradients(of)
    for _ in range(2):
        ours, theirs = supplied(batched, of)
        assert all(one.equal(other) for one, other in zip(ours, theirs, strict=True))


@pytest.mark.parametrize("workers", [1, 2])
def test_parallel_work_keeps_the_number_of_torch_threads(monkeypatch, workers):
    monkeypatch.setattr(computing, "BATCHED_PARAMETERS_MAX", 0)
    monkeypatch.setattr(computing, "TRACED_PARAMETERS_MAX", 0)
    torch.set_num_threads(2)
    used, loss = [], task().loss
    of = replace(task(), loss=lambda *arguments: used.append(torch.get_num_threads()) or loss(*arguments))
    batched, some = BatchedGradients(of, workers=workers), trainers(of)
    batched.supply([(one, STEP) for one in some])
    assert used == [1] * NODES
    assert torch.get_num_threads() == 2


def test_evaluation_matches_the_trainers():
    of = task()
    some = trainers(of)
    batched = BatchedGradients(of, workers=2)
    batched.supply([])
    for limit in (None, 50):
        assert batched.evaluate([one.vector for one in some], limit) == [one.evaluate(limit) for one in some]


@pytest.mark.parametrize(("name", "batched"), [("digits", True), ("digits", False), ("own", False)])
def test_gradient_can_be_computed_at_another_model(monkeypatch, name, batched):
    monkeypatch.setattr(computing, "BATCHED_PARAMETERS_MAX", 10**9 if batched else 0)
    of = replace(task(), name=name)
    together, alone = trainers(of), trainers(of)
    at = {one: one.vector * (1 + node) for node, one in enumerate(together) if node % 2}
    BatchedGradients(of).supply([(one, STEP) for one in together], at)
    for one, other in zip(together, alone, strict=True):
        expected = other.direction(STEP, at.get(one))
        assert (one.direction(STEP) - expected).abs().max() <= ROUNDING * expected.abs().max()


@pytest.mark.parametrize(("name", "shares"), [("digits", True), ("own", False)])
def test_twins_share_only_a_built_in_model_and_get_their_own_gradients(monkeypatch, name, shares):
    monkeypatch.setattr(computing, "BATCHED_PARAMETERS_MAX", 0)
    of, schedule = replace(task(), name=name), Training(steps=9, local_batch=BATCH, momentum=0.9, lr=0.5)

    def trainer(node, twin=None):
        return Trainer(of, torch.arange(100), SEED, node, schedule, device="cpu", twin=twin)

    twins = [first := trainer(0), trainer(1, first)]
    assert (first.exchanged[0].data_ptr() == twins[1].exchanged[0].data_ptr()) == shares
    BatchedGradients(of).supply([(one, STEP) for one in twins])
    directions = [one.direction(STEP, copied=False) for one in twins]
    assert all(one.equal(trainer(node).direction(STEP)) for node, one in enumerate(directions))


def test_task_with_a_personal_part_is_refused():
    with raises("personal.not-simulated", match="digits .* 2 .*`p2pnode testnet`"):
        BatchedGradients(replace(task(), personal="2"))
