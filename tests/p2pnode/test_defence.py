import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate
from p2pnode.config.consensus import RULES
from p2pnode.defence.choose import apply_rule
from p2pnode.defence.stages.members import capped_weights
from p2pnode.defence.updates import Updates
from p2pnode.node.rounds.first_model import plain_rule
from p2pnode.updates.kernels import CHUNK, span_buffer
from p2pnode.updates.payload import Claim, UpdateFormat


def aggregated(rule, rows, f, samples=None):
    form = UpdateFormat("float32", rows.shape[1])
    prior = capped_weights(samples or [1] * len(rows), f)
    payloads = [form.encode(row, Claim()) for row in rows]
    updates = Updates(form, range(len(rows)), payloads, prior, f, 0, 1, None, None, np.zeros(len(rows), np.uint8))
    outcome = apply_rule(plain_rule(rule), updates, None)
    outcome.reader()(slice(0, form.length), numbers := span_buffer(form.length))
    return numbers[: form.length], outcome


@pytest.mark.long
@pytest.mark.parametrize("before", ["", "arc+nnm+", "nnm+clip=200+", "clip+"])
@pytest.mark.parametrize("rule", RULES)
def test_rule_equals_that_on_whole_vectors(before, rule):
    rows = np.random.default_rng(0).normal(size=(7, CHUNK + 5)) * np.linspace(1, 2, 7)[:, None]
    expected = aggregate(before + rule, torch.from_numpy(rows), f=2).numpy()
    assert abs(aggregated(before + rule, rows, 2)[0] - expected).max() < 1e-3 * abs(expected).max()


@pytest.mark.long
@pytest.mark.parametrize(("q", "f"), [(3, 1), (5, 1), (5, 2), (10, 3), (31, 10)])
@pytest.mark.parametrize("size", [1e-30, 1e-3, 1e3])
def test_false_updates_and_weights_of_any_size_leave_the_aggregate_near_the_honest_ones(q, f, size):
    honest = np.random.default_rng(q).normal(20, size=(q - f, 50)) * size
    centre, samples = honest.mean(axis=0), [2**64 - 1] * f + [100] * (q - f)
    radius = np.linalg.norm(honest - centre, axis=1).max()
    for false in (0 * centre, -centre, 1.1 * centre, 1e4 * centre, np.full(50, 3e38)):
        rows = np.concatenate([[false] * f, honest])
        for rule in (*(name for name in RULES if "huber" in name), "arc+nnm+huber-mean", "geometric-median"):
            assert np.linalg.norm(aggregated(rule, rows, f, samples)[0] - centre) < 1.5 * radius
    assert np.linalg.norm(aggregated("mean", rows, f, samples)[0] - centre) > 1e6 * radius


def test_only_the_farthest_update_loses_weight():
    rows = np.diag([1.0, 1, 1, 1.2, 10])
    vector, outcome = aggregated("huber-mean", rows, 1)
    assert outcome.shares[4] < 0.2 < 1 < outcome.shares[0] == outcome.shares[3]
    assert vector == pytest.approx(outcome.shares @ rows / 5)
    assert outcome.distances == pytest.approx(np.linalg.norm(rows - vector, axis=1))


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("number", [0.0, 0.25])
def test_equal_updates_give_that_update(rule, number):
    assert (aggregated(f"arc+{rule}", np.full((7, 3), number), 2)[0] == number).all()


@pytest.mark.parametrize(
    ("samples", "f", "capped"),
    [
        ([1345, 13, 13, 13, 13], 0, [1345, 13, 13, 13, 13]),
        ([1345, 13, 13, 13, 13], 1, [26, 13, 13, 13, 13]),
        ([30, 25, 20, 20], 1, [30, 25, 20, 20]),
        ([900, 800, 10, 10], 1, [20, 20, 10, 10]),
        ([9, 8, 7, 6, 1], 2, [1] * 5),
    ],
)
def test_no_f_members_weigh_more_than_a_third(samples, f, capped):
    assert capped_weights(samples, f) == pytest.approx(np.divide(capped, sum(capped)))


@pytest.mark.long
@pytest.mark.parametrize("rule", ["huber-mean", "geometric-median", "nnm+huber-mean"])
def test_far_update_cannot_hide_the_honest_distances_in_rounding(rule):
    rng = np.random.default_rng(0)
    for size in np.logspace(-25, 0, 26):
        honest, direction = rng.normal(size=(4, 50)) * size, rng.uniform(-1, 1, 50)
        near, far = (aggregated(rule, np.vstack([honest, direction * length]), 1)[0] for length in (1e5 * size, 1e12))
        assert abs(far - near).max() < 1e-3 * size


@pytest.mark.long
@pytest.mark.parametrize(("h", "f"), [(5, 2), (10, 3), (21, 10)])
def test_colluders_cannot_cancel_orthogonal_updates_even_if_they_fan_out(h, f):
    honest, aside = np.split(np.eye(h + f), [h])
    mean = honest.mean(axis=0)

    def least_progress(rule):
        fans = [fan * (aside - aside.mean(axis=0)) - mean * h**0.5 for fan in (0, 0.5, 1, f**0.5, f)]
        rounds = [np.vstack([honest, mean + size * fan]) for fan in fans for size in (0.5, 1, 1e9)]
        return min(aggregated(rule, rows, f)[0] @ mean / (mean @ mean) for rows in rounds)

    assert least_progress("huber-mean") < 0.15 < 0.25 < least_progress("judged-huber-mean")


def test_colluders_cannot_widen_the_radius_by_two_outlying_honest_updates():
    rows = np.diag([1.0, 1, 1, 1, 20, 20, 1e6, 1e6])
    assert aggregated("judged-huber-mean", rows, 2)[0][-1] < 0.5 < 2 < aggregated("huber-mean", rows, 2)[0][-1]


@pytest.mark.parametrize(("h", "f"), [(5, 2), (7, 3), (21, 10)])
def test_copies_of_one_honest_update_do_not_shut_the_others_out(h, f):
    rows = np.eye(h)[[*range(h), *[0] * f]]
    assert aggregated("judged-huber-mean", rows, f)[0][1:].sum() > 0.35


def test_far_updates_pull_no_harder_because_one_honest_update_is_long():
    rows = np.diag([1.0] * 7 + [20, 1e6, 1e6])
    assert aggregated("judged-huber-mean", rows, 2)[0][-1] < 0.2 < 2 < aggregated("huber-mean", rows, 2)[0][-1]


@pytest.mark.long
def test_far_updates_cannot_hide_the_honest_groups_in_rounding():
    rng = np.random.default_rng(0)
    for size in np.logspace(-25, 0, 26):
        honest, false = rng.normal(size=(5, 50)) * size, rng.uniform(0, 1, (2, 50))
        near, far = (aggregated("judged-huber", np.vstack([honest, false * by]), 2)[0] for by in (1e5 * size, 1e12))
        assert abs(far - near).max() < 1e-3 * size


@pytest.mark.parametrize(("rule", "last"), [("trimmed-mean", 1), ("clip=10+trimmed-mean", 1 / 3)])
def test_trimmed_mean_that_trims_nothing_has_exact_shares(rule, last):
    rows = np.eye(5)
    rows[4] = -30 * rows[1]
    assert aggregated(rule, rows, 0)[1].shares == pytest.approx([1, 1, 1, 1, last])


@pytest.mark.parametrize("f", range(1, 6))
@pytest.mark.parametrize("false", [0.0, 1e9])
def test_f_members_cannot_move_the_usual_length_beyond_the_honest_lengths(f, false):
    for honest in (f + 1, f + 2, 3 * f):
        lengths = [false] * f + list(range(1, honest + 1))
        assert 1 <= aggregated("mean", np.diag(lengths), f)[1].updates.usual_length <= honest


@pytest.mark.parametrize("f", range(1, 4))
def test_mixing_with_neighbours_weights_them_by_their_samples(f):
    random, q = np.random.default_rng(f), 5 * f
    rows, samples = random.normal(size=(q, 9)), random.integers(10, 17, q)
    nearest = [np.argsort(np.linalg.norm(rows - row, axis=1))[: q - f] for row in rows]
    mixed = [np.average(rows[near], axis=0, weights=samples[near]) for near in nearest]
    expected = np.average(mixed, axis=0, weights=samples)
    assert aggregated("nnm+mean", rows, f, samples.tolist())[0] == pytest.approx(expected, abs=1e-5)
