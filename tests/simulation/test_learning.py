"""Asynchronous networks learn. On real links, their accuracy follows the order of arrivals; here a seed fixes it."""

import pytest

from p2pnode.testbed.simulation.scenario import training_settings
from tests.scenarios import network


@pytest.mark.parametrize(
    ("recipe", "nodes", "steps", "accuracy"),
    [("jungle-rb", 4, 6, 0.41), ("jungle-rb", 4, 12, 0.61), ("trimmed", 5, 12, 0.65), ("monna", 6, 12, 0.74)],
)
def test_worst_node_reaches_its_known_accuracy(recipe, nodes, steps, accuracy):
    training = training_settings("digits", recipe, steps, local_batch=16, momentum=0.9, lr=0.05)
    simulated = network(recipe, nodes=nodes, f=1, steps=steps, train=training)
    simulated.run()
    assert min(simulated.computers.accuracies()) == pytest.approx(accuracy, abs=0.02)
