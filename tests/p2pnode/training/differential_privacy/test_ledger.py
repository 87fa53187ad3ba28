"""No sequence of changes makes a home refuse the rest of its run, or spend more than its budget."""

from random import Random

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.training.differential_privacy.accountant import Spending, epsilon
from p2pnode.training.differential_privacy.ledger import Ledger

pytestmark = pytest.mark.long


KEY, STEPS, BUDGET, SAMPLES = b"k" * 32, 200, 3.0, 1000
KINDS = {
    "own noise": ({"name": "consensus", "local_steps": 2}, {}),
    "own noise, asynchronous": ({"name": "trimmed"}, {}),
    "shared noise": (
        {"name": "consensus", "secure_aggregation": True, "shared_noise": True},
        {"noise_multiplier": 1.5, "clip": 0.2},
    ),
}


def first_genesis(kind, **more):
    recipe, noise = KINDS[kind]
    training = {"task": "digits", "steps": STEPS, "local_batch": 100, "momentum": 0.0, "lr": 1.0, "privacy": BUDGET}
    members = [MemberSpec(f"node{i}", f"127.0.0.1:{i + 1}", {}) for i in range(5)]
    return build_genesis(members, {"f": 1, "recipe": recipe, "training": training | noise, **more})[0]


def changed(genesis, random):
    """Returns the network after a random change, which often comes near the end of the run."""
    training = genesis.training
    step = random.choice((random.randint(genesis.first_step, training.steps), training.steps - random.randint(0, 3)))
    values = random.choice(
        ({}, {"steps": random.randint(1, training.steps)}, {"local_batch": training.local_batch - 9})
    )
    if values.get("steps", training.steps) < genesis.first_step:
        values = {}
    change = ChangeDocument(network=genesis.network.hex(), lr=training.lr / 2, **values)
    return next_genesis(genesis, change, max(genesis.first_step, step))


@pytest.mark.parametrize("kind", KINDS)
def test_every_decided_network_is_admitted_and_the_run_keeps_its_budget(kind):
    first = first_genesis(kind)
    for seed in range(8):
        random, genesis, runs, used, sent = Random(seed), first, {}, {}, []
        for is_last in (False, False, False, True):
            samples = SAMPLES if genesis is first else random.choice((SAMPLES, 800, 1200))  # as built-in tasks split
            ledger, batch = Ledger(KEY, runs, used), genesis.training.local_batch
            assert not list(ledger.conflicts(genesis)), f"seed {seed}"
            entry = runs[genesis.network] = ledger.entry(genesis, batch, samples)
            following = None if is_last else changed(genesis, random)
            # The node may lag, or begin a step that the network does not complete. A seal counts as one more step.
            end = genesis.training.steps
            reached = end + 1 if is_last else min(end + 1, following.first_step + random.choice((-2, 0, 0, 1, 20)))
            if reached > genesis.first_step:
                used[genesis.network] = reached
            assert not list(ledger.conflicts(genesis)), f"seed {seed}, after a restart"
            assert ledger.entry(genesis, batch, samples) == entry
            sums = len(range(entry.first_step, min(reached, end))) * genesis.outline.local_steps
            sent.append(Spending(entry.sample_rate, entry.noise_multiplier, sums, entry.shared))
            genesis = following
        assert 0 < epsilon(sent, first.training.delta, BUDGET) <= BUDGET, f"seed {seed}"


def test_second_successor_of_a_network_gets_no_second_budget():
    """Only a forged genesis can be one."""
    first, runs, used = first_genesis("own noise"), {}, {}
    ledger = Ledger(KEY, runs, used)
    one, other = (next_genesis(first, ChangeDocument(network=first.network.hex(), lr=lr), 100) for lr in (0.1, 0.2))
    for genesis, reached in ((first, 100), (one, 110)):
        runs[genesis.network] = ledger.entry(genesis, 100, SAMPLES)
        used[genesis.network] = reached
    assert ledger.entry(other, 100, SAMPLES) == runs[one.network].model_copy(update={"first_step": 110, "steps": 90})


def test_site_that_returns_near_the_end_goes_on_with_its_noise():
    first, runs, used = first_genesis("own noise"), {}, {}
    ledger = Ledger(KEY, runs, used)
    runs[first.network], used[first.network] = ledger.entry(first, 100, SAMPLES), STEPS - 4
    without = next_genesis(first, ChangeDocument(network=first.network.hex(), lr=0.1), STEPS - 4)
    again = next_genesis(without, ChangeDocument(network=without.network.hex(), lr=0.2), STEPS - 2)
    assert not list(ledger.conflicts(again))
    assert ledger.entry(again, 100, SAMPLES) == runs[first.network].model_copy(
        update={"first_step": STEPS - 2, "steps": 2, "run": first.network.hex()}
    )


@pytest.mark.parametrize("kind", KINDS)
def test_site_may_join_in_any_network_and_skip_any_others(kind):
    networks = [first_genesis(kind)]
    for step in (20, 180, 197, 198):
        change = ChangeDocument(network=networks[-1].network.hex(), lr=networks[-1].training.lr / 2)
        networks.append(next_genesis(networks[-1], change, step))
    ends = [*(one.first_step + 1 for one in networks[1:]), STEPS]  # each network begins a step that it does not finish
    for taken in ((1, 4), (1, 2, 4), (0, 2, 4), (1, 3, 4)):
        runs, used = {}, {}
        ledger = Ledger(KEY, runs, used)
        for index in taken:
            genesis, paid = networks[index], max(used.values(), default=0)
            assert not list(ledger.conflicts(genesis)), taken
            entry = runs[genesis.network] = ledger.entry(genesis, 100, SAMPLES)
            used[genesis.network] = ends[index]
            assert entry.first_step == max(genesis.first_step, paid)
        assert len({(entry.sample_rate, entry.noise_multiplier) for entry in runs.values()}) == 1
