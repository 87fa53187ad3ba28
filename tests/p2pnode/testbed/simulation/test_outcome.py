"""The figures of a trial, from models whose only number is their score."""

import math

import numpy as np
import pytest
import torch

from p2pnode.errors import ConfigError
from p2pnode.testbed.simulation.outcome import Arrivals, Measurements
from p2pnode.training.evaluation.scoring import Evaluation
from tests.raising import raises

LAST = {0: torch.tensor([1.0]), 1: torch.tensor([0.5])}


def test_curve_point_omits_a_node_that_skipped_it():
    limits = []

    def evaluate(models, limit):
        limits.append(limit)
        return [Evaluation(model.item(), 2 * model.item(), 1) for model in models]

    measured = Measurements(evaluate, 2, 1, 100)
    for member, steps, worth in ((0, 1, 0.25), (0, 2, 0.5), (0, 3, 0.75), (1, 1, 0.5), (1, 3, 0.25), (0, 4, 1)):
        measured.adopted(member, steps, np.array([worth], np.float32))
    assert limits == [100] * 3, "a point is evaluated as soon as all its models are there"
    outcome = measured.outcome(LAST)
    assert limits[3:] == [100, None]
    assert outcome.curve == [(1, 0.375, 0.25), (2, 0.5, 0.5), (3, 0.5, 0.25), (4, 1.0, 1.0)]
    assert outcome.loss_curve == [(1, 0.75), (2, 1.0), (3, 1.0), (4, 2.0)]
    assert outcome.diameter_curve == [(1, 0.25), (2, 0.0), (3, 0.5), (4, 0.0)]


def test_task_may_lack_a_metric_but_its_metric_must_not_fail():
    def outcome(code):
        evaluation = Evaluation(math.nan, 3.0, 1, error=ConfigError("no metric", remedy="add one", code=code))
        measured = Measurements(lambda models, _: [evaluation] * len(models), 1, 1, None)
        measured.adopted(0, 1, np.ones(1, np.float32))
        return measured.outcome(LAST)

    found = outcome("metric.missing")
    assert (found.metric, found.loss, found.curve, found.loss_curve) == (None, 3.0, [], [(1, 3.0)])
    with raises("metric.failed"):
        outcome("metric.failed")


def test_share_is_the_mean_over_the_attackers():
    arrivals = Arrivals()
    assert arrivals.share_of([2]) is None
    for origins in ((0, 2, 3), (0, 1, 2), (0, 1)):
        arrivals.count(origins)
    assert (arrivals.share_of([2, 3]), arrivals.share_of([])) == (pytest.approx(0.5), None)
