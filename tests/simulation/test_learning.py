"""Asynchronous networks learn. On real links, the outcome follows the order of arrivals; here a seed fixes it."""

from itertools import count, islice

import numpy as np
import pytest

from p2pnode.aggregation.contribution import excluded_fraction
from p2pnode.testbed.simulation.scenario import training_settings
from tests.p2pnode.testbed.attacks.test_byzantine_node import observe
from tests.scenarios import network

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("recipe", "nodes", "steps", "accuracy"),
    [("jungle-rb", 4, 6, 0.41), ("jungle-rb", 4, 12, 0.61), ("trimmed", 5, 12, 0.60), ("monna", 6, 12, 0.74)],
)
def test_worst_node_reaches_its_known_accuracy(recipe, nodes, steps, accuracy):
    training = training_settings("digits", recipe, steps, local_batch=16, momentum=0.9, lr=0.05)
    simulated = network(recipe, nodes=nodes, f=1, steps=steps, train=training)
    simulated.run()
    assert min(simulated.computers.accuracies()) == pytest.approx(accuracy, abs=0.02)


def test_former_defaults_of_trimmed_reach_their_former_accuracy():
    """So short a run learns more without a cooldown."""
    training = training_settings("digits", "trimmed", 12, local_batch=16, momentum=0.9, lr=0.05, lr_cooldown=0.0)
    simulated = network("trimmed", nodes=5, steps=12, train=training, rule="trimmed-mean", options=(("patience", 0),))
    simulated.run()
    assert min(simulated.computers.accuracies()) == pytest.approx(0.65, abs=0.02)


def test_hardly_any_vector_of_the_default_attacker_counts_once_it_equivocates(monkeypatch):
    """It equivocates from step 6 of 16 on. Some seeds draw short bans, which real nodes do not have."""
    networks = (network("trimmed", ("alie", "equivocate=6"), nodes=7, steps=16, seed=seed) for seed in count())
    for simulated in islice((one for one in networks if one._ban_s == 60.0), 3):
        _, aggregated = observe(monkeypatch, simulated)
        simulated.run()
        assert 6 <= sum(member == 6 for member, _ in aggregated) <= 6 + 3


def test_trimmed_mean_leaves_out_more_of_the_default_attackers_vectors_than_of_an_average_one(monkeypatch):
    training = training_settings("digits", "trimmed", 6)
    simulated, shares = network("trimmed", ("alie",), nodes=7, steps=6, train=training), []

    def examine(me, gathered, rows, aggregate):
        excluded = excluded_fraction("trimmed-mean", np.stack(rows), 1, range(len(rows)))
        shares.extend((excluded[row], excluded.mean()) for row, (peer, _) in enumerate(gathered.values) if peer == 6)

    monkeypatch.setattr(simulated.checks, "mixed", examine)
    simulated.run()
    attackers, usual = np.mean(shares, axis=0)
    assert attackers > 1.3 * usual
