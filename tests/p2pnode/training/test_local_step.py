import gc
import weakref

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate
from p2pnode.aggregation.kernels import dispatch
from p2pnode.arrays.vectors import from_wire, to_wire
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import BFLOAT16, FLOAT16, Slot
from p2pnode.training.local_step import LocalStep, aggregate_received
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer

STEPS = 12
ROWS = [np.array(row, np.float32) for row in ([0, 0], [1, 5], [2, 9], [90, 1])]


def work(recipe, nodes=7, **options):
    """One node's local step on digits, its trainer, and the list of discarded results."""
    plan = build_recipe(recipe, Committee(nodes, 1), **options)
    schedule = Training(steps=STEPS, local_batch=32, momentum=0.9, lr=0.05)
    task, discarded = build("digits", None), []
    trainer = Trainer(task, task.part(1, nodes, 3, None), 3, 1, schedule, plan, "cpu")
    local = LocalStep(trainer, plan, 1, STEPS, lambda *what: discarded.append(what[:2]), aggregate_received)
    return local, trainer, discarded


def test_train_returns_the_vector_of_the_first_exchange():
    models, trainer, _ = work("trimmed")
    assert np.array_equal(models.train(0), trainer.step(0).numpy())
    gradients, trainer, _ = work("resam")
    assert np.array_equal(gradients.train(0), trainer.direction(0).numpy())
    parameters, trainer, _ = work("guanyu")
    assert np.array_equal(parameters.train(0), trainer.vector.numpy())
    at = trainer.step(4)
    assert np.array_equal(parameters.differentiate(0, at.numpy()), trainer.direction(0, at).numpy())
    assert np.array_equal(parameters.descend(0, at.numpy()), trainer.descend(0, at).numpy())


def test_non_finite_results_are_discarded_and_reported():
    nowhere = np.full(4_810, np.inf, np.float32)
    models, trainer, discarded = work("trimmed")
    trainer.adopt(torch.full((4_810,), 3e38))
    assert np.array_equal(models.train(0), trainer.vector.numpy())
    assert np.array_equal(models.descend(1, nowhere), trainer.vector.numpy())
    gradients, trainer, also = work("guanyu")
    assert not gradients.differentiate(2, np.full(4_810, 3e38, np.float32)).any()
    assert discarded + also == [("update", 0), ("update", 1), ("update", 2)]


def test_centred_rule_measures_from_the_current_model():
    local, trainer, _ = work("ce")
    start = trainer.vector.numpy()
    rows = [start + np.float32(size) for size in (0.1, 0.2, 0.3, 5.0, 0.15, 0.12)]
    result, included = local.mix(0, 0, rows, 0)
    assert included == (0, 1, 2, 4, 5)
    assert np.allclose(result, np.mean([rows[row] for row in included], axis=0), atol=1e-6)


def test_step_exchanges_one_slice_and_keeps_the_nodes_own_update_elsewhere():
    local, trainer, _ = work("trimmed", slices=4)
    whole, length = trainer.step(5).numpy(), 1_203  # ⌈4810/4⌉
    proposed = local.train(5)
    sent = proposed.copy()
    assert np.array_equal(sent, whole[length : 2 * length])
    outcome = np.zeros(length, np.float32)
    model = local.adopt(5, outcome)
    assert np.array_equal(trainer.vector.numpy(), model)
    assert np.array_equal(model, np.concatenate([whole[:length], outcome, whole[2 * length :]]))
    assert np.array_equal(proposed, sent), "peers may still ask for it"


def test_last_pass_takes_no_gradient():
    local, trainer, _ = work("trimmed", slices=4)
    trainer.adopt(trainer.step(4))
    before, momentum = trainer.vector.numpy(), trainer.state()["momentum"]
    trainer.step(4)  # of a node that then jumped ahead
    for step in range(8, STEPS):
        local.adopt(step, local.train(step))
    assert np.array_equal(trainer.vector.numpy(), before)
    assert torch.equal(trainer.state()["momentum"], momentum)


def test_centred_rule_measures_from_the_slice_of_the_current_model():
    local, trainer, _ = work("ce", slices=2)
    start = trainer.vector.numpy()[2_405:]
    rows = [start + np.float32(size) for size in (0.1, 0.2, 0.3, 5.0, 0.15, 0.12)]
    assert local.mix(1, 0, rows, 0)[1] == (0, 1, 2, 4, 5)


def test_gradient_may_be_prefetched_at_the_whole_model_of_an_announced_slice():
    local, trainer, _ = work("trimmed", slices=4)
    whole = trainer.step(0)
    local.prefetch_gradient(1, local.train(0))
    prefetched = local.train(1)
    trainer.prefetch_gradient(1, whole)
    assert np.array_equal(prefetched, trainer.step(1).numpy()[1_203:2_406])


def test_prefetched_gradient_is_computed_at_the_announced_model():
    local, trainer, _ = work("trimmed")
    announced = to_wire(trainer.step(0).numpy(), BFLOAT16, Slot(0))
    local.prefetch_gradient(1, announced)
    prefetched = local.train(1)
    trainer.prefetch_gradient(1, torch.from_numpy(from_wire(announced)))
    assert np.array_equal(prefetched, trainer.step(1).numpy())
    assert not np.array_equal(prefetched, trainer.step(1).numpy())


@pytest.mark.parametrize("dtype", [BFLOAT16, FLOAT16])
def test_aggregate_uses_the_announced_values(dtype):
    rows = [to_wire(row, dtype, Slot(0)) for row in ROWS]
    result, _ = aggregate_received("mean", rows, 0, 0, None, pytest.fail)
    assert result.tolist() == [23.25, 3.75]
    assert result.dtype == np.float32


@pytest.mark.parametrize("rule", ["mean", "median", "trimmed-mean", "nearest-neighbour", "minimum-diameter"])
def test_aggregate_equals_the_rule(rule):
    stacked = torch.from_numpy(np.stack(ROWS))
    result, included = aggregate_received(rule, ROWS, 1, 2, None, pytest.fail)
    assert np.array_equal(result, aggregate(rule, stacked, f=1, own=2).numpy())
    assert result.dtype == np.float32
    assert set(included) <= set(range(4))


def test_median_replaces_the_rule_without_the_own_row():
    assert aggregate_received("nearest-neighbour", ROWS, 1, None, None, pytest.fail)[0].tolist() == [1.5, 3]


def test_own_row_replaces_a_non_finite_aggregate():
    reported = []
    rows = [np.array([value], np.float32) for value in (1, np.nan, np.nan, 2)]
    result, included = aggregate_received("median", rows, 1, 3, None, reported.append)
    assert (result.tolist(), included) == ([2.0], (3,))
    assert "rows 1, 2 of 4" in reported[0]
    result[0] = 9
    assert rows[3].tolist() == [2.0]


@pytest.mark.long
@pytest.mark.parametrize("rule", ["mean", "median", "trimmed-mean", "nearest-neighbour", "nnm+trimmed-mean"])
def test_aggregation_neither_changes_nor_keeps_its_inputs(rule):
    rows = [np.random.default_rng(seed).random(dispatch.NUMBERS_MIN, np.float32) for seed in range(6)]
    references = [weakref.ref(row) for row in rows]
    before = np.stack(rows)
    gc.disable()
    try:
        aggregate_received(rule, rows, 1, 0, None, pytest.fail)[0][:] = 9
        assert np.array_equal(np.stack(rows), before)
        rows.clear()
        assert not any(row() is not None for row in references)
    finally:
        gc.enable()


@pytest.mark.parametrize("rule", ["clip=2+trimmed-mean", "arc+trimmed-mean", "centred-clipping=2", "cge"])
def test_rules_that_measure_lengths_get_updates_and_not_models(rule):
    local, trainer, _ = work("trimmed", rule=rule)
    model, updates = trainer.vector, torch.randn(6, 4_810, generator=torch.Generator().manual_seed(0)) / 100
    updates[5] = -model  # the shortest model, and the longest update
    mixed, _ = local.mix(0, 0, list((model + updates).numpy()), 0)
    expected = model + aggregate(rule, updates, f=1, centre=torch.zeros_like(model))
    assert np.allclose(mixed, expected.numpy(), atol=1e-6)


@pytest.mark.parametrize("rule", ["clip=2+trimmed-mean", "centred-clipping=2", "ce"])
def test_stale_model_is_no_centre(rule):
    local, _, _ = work("trimmed", rule=rule)
    peers = [np.full(4_810, 9, np.float32)] * 4
    rows = [local.resynchronise(7, 0, peers), *peers, np.zeros(4_810, np.float32)]
    assert np.allclose(local.mix(7, 0, rows, 0)[0], 9, atol=0.01)


def test_f_of_few_peers_cannot_choose_a_stale_nodes_proposal():
    local, _, _ = work("trimmed")
    assert (local.resynchronise(7, 0, [np.full(4_810, number, np.float32) for number in (9, 1e30)]) == 9).all()


def test_rule_gets_no_more_rows_than_it_accepts_and_always_the_own(monkeypatch):
    monkeypatch.setattr("p2pnode.aggregation.rule.SUBSETS_MAX", 4)
    rows = [np.array([number], np.float32) for number in (1, 2, 3, 4, 5, 3.1)]
    kept = [aggregate_received("smea", rows, 1, 5, None, pytest.fail, step)[1] for step in range(6)]
    assert all(len(one) == 3 and 5 in one for one in kept)
    assert len(set().union(*kept)) >= 5


@pytest.mark.parametrize("wire", ["float32", "float16", "bfloat16", "int8"])
@pytest.mark.parametrize("update", [2e-5, 1e-2])
def test_node_warns_once_if_its_wire_rounds_its_updates_away(wire, update):
    local, trainer, discarded = work("trimmed", wire=wire)
    trainer.step = lambda step: trainer.vector + update
    for step in range(3):
        local.train(step)
    assert discarded == [("small updates", 0)] * (wire != "float32" and update < 1e-3)


@pytest.mark.parametrize("count", [3, 6])
def test_node_without_a_current_model_takes_the_median_in_the_rules_basis(count):
    local, trainer, _ = work("trimmed", rule="rotated-trimmed-mean")
    rows = np.random.default_rng(0).standard_normal((count, trainer.length), np.float32)
    wanted = local.basis.restore(np.median(local.basis.rotate(rows), axis=0))
    assert np.allclose(local.resynchronise(3, 0, list(rows)), wanted, atol=1e-5)
    assert np.allclose(local.mix(3, 0, list(rows), None)[0], wanted, atol=1e-5)
