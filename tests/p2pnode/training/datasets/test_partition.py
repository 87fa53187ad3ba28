import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.training.datasets.partition import (
    Stream,
    batch,
    batches,
    cumulative,
    growing_batch_size,
    partition,
    seed_sequence,
)
from tests.raising import raises

LABELS = torch.arange(1003) % 10


def shares(part):
    """The labels' shares in a part, largest first."""
    return np.sort(np.bincount(LABELS[part].numpy(), minlength=10) / len(part))[::-1]


def mean_largest_share(alpha):
    return np.mean([shares(partition(LABELS, node, 20, 1, alpha))[0] for node in range(20)])


@pytest.mark.long
@given(st.integers(1, 200), st.integers(1, 20), st.integers(0, 2**64))
def test_iid_parts_are_disjoint_and_equal_and_use_almost_all_samples(samples, nodes, seed):
    nodes = min(samples, nodes)
    parts = [partition(LABELS[:samples], node, nodes, seed, None) for node in range(nodes)]
    assert {len(part) for part in parts} == {samples // nodes}
    together = torch.cat(parts)
    assert len(together.unique()) == len(together) > samples - nodes
    assert 0 <= int(together.min()) <= int(together.max()) < samples


def test_iid_parts_are_shuffled():
    assert partition(LABELS, 0, 7, 1, None).tolist() != list(range(143))
    assert shares(partition(LABELS, 0, 7, 1, None))[0] < 0.25


@pytest.mark.parametrize("alpha", [None, 0.5])
def test_part_depends_only_on_seed_and_node(alpha):
    first = partition(LABELS, 2, 7, 11, alpha)
    np.random.seed(3)
    torch.manual_seed(3)
    partition(LABELS, 1, 7, 11, alpha)
    assert torch.equal(first, partition(LABELS, 2, 7, 11, alpha))
    assert torch.equal(first, partition(LABELS[:, None], 2, 7, 11, alpha))
    assert not torch.equal(first, partition(LABELS, 2, 7, 12, alpha))
    assert not torch.equal(first, partition(LABELS, 3, 7, 11, alpha))
    assert first.dtype == torch.int64
    assert torch.equal(first, first.sort().values)


def test_small_alpha_gives_few_labels_and_large_alpha_all():
    assert mean_largest_share(0.1) > 0.5
    assert mean_largest_share(100.0) < 0.2
    assert all(shares(partition(LABELS, node, 5, 1, 100.0))[-1] > 0.02 for node in range(5))


def test_dirichlet_parts_follow_the_expected_second_moment():
    # For Dirichlet(α) over L labels the expected sum of squared shares is (α+1)/(Lα+1); here α = 1, L = 10: 2/11.
    labels = torch.arange(40_000) % 10
    squares = []
    for node in range(200):
        part = partition(labels, node, 200, 4, 1.0)
        squares.append(float(((torch.bincount(labels[part], minlength=10) / len(part)) ** 2).sum()))
    assert np.mean(squares) == pytest.approx(2 / 11, abs=0.015)


@pytest.mark.long
@pytest.mark.parametrize(("samples", "nodes", "alpha"), [(1003, 7, 0.05), (1003, 7, 10.0), (300, 40, 1.0)])
def test_dirichlet_parts_give_every_sample_one_node_and_all_nodes_nearly_as_many(samples, nodes, alpha):
    parts = [partition(LABELS[:samples], node, nodes, 3, alpha) for node in range(nodes)]
    assert torch.equal(torch.cat(parts).sort().values, torch.arange(samples))
    assert max(abs(len(part) - samples / nodes) for part in parts) <= 5


@pytest.mark.parametrize("alpha", [5e-324, 1e-3, 1e6, 1e300])
def test_extreme_alpha_gives_a_full_part(alpha):
    assert len(partition(LABELS, 0, 5, 1, alpha)) == pytest.approx(200, abs=10)


def test_invalid_numbers_are_rejected():
    for alpha in (0.0, -1.0, float("nan"), float("inf")):
        with raises("option.alpha-out-of-range"):
            partition(LABELS, 0, 5, 1, alpha)
    for nodes in (0, -1, 1004):
        with raises("data.fewer-samples-than-nodes", match="1 to 1003"):
            partition(LABELS, 0, nodes, 1, None)
    for node in (-1, 5):
        with raises("node.index-out-of-range", match="5 nodes"):
            partition(LABELS, node, 5, 1, None)


@pytest.mark.long
@given(st.integers(1, 60), st.integers(0, 2**64), st.integers(0, 50), st.integers(0, 10**9))
def test_batch_is_a_pure_function_with_distinct_positions(size, seed, node, t):
    drawn = batch(60, size, seed, node, t)
    assert len(drawn.unique()) == len(drawn) == size
    assert 0 <= int(drawn.min()) <= int(drawn.max()) < 60
    assert torch.equal(drawn, batch(60, size, seed, node, t))


def test_batches_and_streams_differ_by_every_part_of_their_key():
    draws = {tuple(batch(500, 20, seed, node, t).tolist()) for seed in (0, 1) for node in (0, 1) for t in (0, 1)}
    assert len(draws) == 8
    keys = [(stream, *key) for stream in Stream for key in [(), (0,), (1,), (0, 0), (0, 1), (1, 0)]]
    assert len({tuple(seed_sequence(7, *key).generate_state(4)) for key in keys}) == len(keys)


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 10, 39])
def test_every_sample_is_drawn_equally_often(size):
    counts = torch.zeros(40)
    for t in range(2000):
        counts[batch(40, size, 5, 0, t)] += 1
    # Each position is drawn with probability p = size / 40: 2000 p times.
    deviation = (2000 * size / 40 * (1 - size / 40)) ** 0.5
    assert (counts - 2000 * size / 40).abs().max() < 5 * deviation


def test_growing_batch_has_one_sample_per_step_within_bounds():
    assert [growing_batch_size(100, 1, t) for t in range(5)] == [1, 2, 3, 4, 5]
    assert [growing_batch_size(100, 4, t) for t in (0, 3, 4, 98, 99, 100, 10**9)] == [4, 4, 5, 99, 100, 100, 100]
    assert [growing_batch_size(7, 7, t) for t in (0, 50)] == [7, 7]


@pytest.mark.parametrize("weights", [None, torch.arange(60)])
def test_batches_that_are_drawn_together_equal_those_drawn_apart(weights):
    sizes = {3: 4, 4: 5, 9: 60}
    together = batches(60, sizes, 7, 2, None if weights is None else cumulative(weights))
    assert together.equal(torch.cat([batch(60, size, 7, 2, t, weights) for t, size in sizes.items()]))
