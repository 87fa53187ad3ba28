"""Whole sets keep the guarantees of one run, and the search finds what each rule between the runs prevents."""

from collections import Counter

import pytest

from p2pnode.node.membership import change_driver, set_driver
from p2pnode.node.whereabouts import Whereabouts
from p2pnode.protocols.rounds.timing.loading import Loading
from p2pnode.testbed.simulation.invariants import Violation
from tests.simulation.sets.whole import WholeSet

SEEDS = 300
"""To search for a violation. A test's first seed has it, until the protocol's messages change."""


def broken(seed):
    try:
        WholeSet(seed).run()
    except Violation as violation:
        return str(violation)
    return ""


def never_asks_for_a_change_of_the_main_run(patch):
    patch.setattr(Whereabouts, "may_know_a_change", lambda *_: False)


def never_returns_to_stuck_peers(patch):
    patch.setattr(Whereabouts, "earlier_run", lambda *_: None)


def follows_a_stop_after_the_last_step(patch):
    patch.setattr(change_driver, "is_void", lambda *_: False)


def begins_without_its_peers(patch):
    """A member trains once its own wait is over, or f+1 peers have proposed."""

    def begin_alone(loading, _):
        loading._willing.update(loading._party.committee.members)

    patch.setattr(Loading, "_announce", begin_alone)


def test_sets_keep_their_guarantees_against_forged_decisions_outages_and_late_changes():
    events = Counter()
    for whole in map(WholeSet, (7, 105, 33)):
        whole.run()
        events += whole.events
    assert events.keys() >= {"forged decisions", "outages", "returns to stuck peers", "returns with a change"}


def test_search_finds_a_driver_that_takes_a_decision_without_verifying_it(monkeypatch):
    monkeypatch.setattr(set_driver, "successor", lambda *_: None)
    assert any("no quorum has decided" in broken(seed) for seed in range(7, 27))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutate", "found", "first"),
    [
        (never_asks_for_a_change_of_the_main_run, "split between two sets", 33),
        (never_returns_to_stuck_peers, "the set is never finished", 172),
        (follows_a_stop_after_the_last_step, "do not finish", 917),
        (begins_without_its_peers, "cut their training short", 107),
        (begins_without_its_peers, "the first round takes", 23),
    ],
)
def test_search_finds_what_a_missing_rule_breaks(monkeypatch, mutate, found, first):
    with monkeypatch.context() as patch:
        mutate(patch)
        seed = next((seed for seed in range(first, first + SEEDS) if found in broken(seed)), None)
    assert seed is not None
    assert not broken(seed)
