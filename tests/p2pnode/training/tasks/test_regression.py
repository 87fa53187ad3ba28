from itertools import combinations

import numpy as np
import pytest
import torch

from p2pnode.testbed.simulation.scenario import training_settings
from p2pnode.training.tasks.regression import EPSILON
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from tests.raising import raises

HONEST = 5


@pytest.fixture(scope="module")
def task():
    return build("regression", None)


def minimiser(task, agents):
    features, observed = task.train.take(torch.tensor(list(agents)))
    return np.linalg.lstsq(features.numpy(), observed.numpy(), rcond=None)[0].ravel()


def test_minimiser_and_epsilon_match_the_benchmark(task):
    answer = minimiser(task, range(HONEST))
    assert np.allclose(answer, [1.0780, 0.9825], atol=5e-5)
    assert np.allclose(task.test.labels.ravel(), answer, atol=1e-6)
    farthest = max(
        np.linalg.norm(minimiser(task, four) - minimiser(task, five))
        for five in combinations(range(6), 5)
        for four in combinations(five, 4)
    )
    assert farthest == pytest.approx(EPSILON, abs=5e-5)


def test_each_node_has_its_own_observation(task):
    for seed in (0, 1):
        assert [task.part(node, 6, seed, None).tolist() for node in range(6)] == [[node] for node in range(6)]
    with raises("task.alpha-not-applicable"):
        task.part(0, 6, 0, 1.0)
    with raises("data.fewer-samples-than-nodes", match="6 training samples"):
        task.part(0, 7, 0, None)


@pytest.mark.long
def test_mean_converges_for_honest_nodes_and_fails_with_a_byzantine_node(task):
    schedule = training_settings("regression", "dsgd", 100)
    distances = {}
    for agents in (HONEST, HONEST + 1):
        nodes = [Trainer(task, task.part(node, 6, 0, None), 0, node, schedule, device="cpu") for node in range(agents)]
        for t in range(schedule.steps):
            gradients = torch.stack([node.direction(t) for node in nodes])
            if agents > HONEST:
                gradients[-1].neg_()
            model = nodes[0].descend(t, gradients.mean(dim=0))
            for node in nodes:
                node.adopt(model)
        measured = nodes[0].evaluate()
        distance = float(torch.linalg.vector_norm(nodes[0].vector - task.test.labels.ravel()))
        assert measured.loss == pytest.approx(distance**2 / 2, abs=1e-9)
        assert measured.accuracy == (distance < EPSILON)
        distances[agents] = distance
    assert distances[HONEST] < 1e-4
    assert distances[HONEST + 1] > EPSILON
