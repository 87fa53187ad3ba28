"""A pull is the distance by which a member moves the aggregate, also if the rule has clipped its weight to nothing."""

import numpy as np
import pytest

from p2pnode.aggregation import influence
from p2pnode.aggregation.huber import huber_weights
from p2pnode.aggregation.reproducible import distances_from
from p2pnode.defence.common_model import Contribution
from p2pnode.monitoring.members.pulls import pulls_in_round, pulls_in_step

MEMBERS = range(5)


def updates(scale):
    rows = np.random.default_rng(0).normal(size=(5, 500))
    rows[-1] *= scale
    return rows


def contributions(rows, weights, prior):
    found = zip(weights / prior, distances_from(rows @ rows.T, weights), prior * len(rows), strict=True)
    return {member: Contribution(*one) for member, one in enumerate(found)}


def test_clipped_huge_update_has_no_weight_and_a_full_pull_in_a_round():
    rows, prior = updates(1e6), np.full(5, 0.2)
    used = contributions(rows, huber_weights(rows @ rows.T, 1, prior), prior)
    assert used[4].share < 1e-4
    assert 0.7 < pulls_in_round(used, MEMBERS)[4] < 1.3


def test_pulls_of_a_weighted_mean_are_its_moves_without_each_member():
    rows, prior = updates(3), np.array([0.6, 0.1, 0.1, 0.1, 0.1])
    without = [np.average(np.delete(rows, one, 0), 0, np.delete(prior, one)) for one in MEMBERS]
    moves = np.linalg.norm(without - prior @ rows, axis=1)
    assert [*pulls_in_round(contributions(rows, prior, prior), MEMBERS).values()] == pytest.approx(moves / moves.mean())


@pytest.mark.parametrize(("included", "least", "most"), [(MEMBERS, 1, 2), (range(4), 0, 0)])
def test_trimmed_huge_vector_has_a_full_pull_unless_it_is_left_out(included, least, most):
    rows = updates(1e6)
    aggregate = np.sort(rows[included], axis=0)[1:-1].mean(axis=0)
    assert abs(influence.weights(rows, aggregate)[4]) < 1e-4
    assert least <= (pull := pulls_in_step(MEMBERS, rows, aggregate, included, MEMBERS)[4]) <= most
    rows[4, ::100] *= 1e6  # The aggregate stays the same.
    assert pulls_in_step(MEMBERS, rows, aggregate, included, MEMBERS)[4] == pull


def test_absent_member_has_no_pull_and_masks_hide_all():
    assert pulls_in_round({0: Contribution(1, 2), 1: Contribution(1, 2)}, range(3)) == {0: 1.5, 1: 1.5, 2: 0}
    assert pulls_in_round(dict.fromkeys(MEMBERS, Contribution(None, np.nan)), MEMBERS) == {}
