"""The small searches of the ballots find no fault in the real code, and find each fault that a test plants."""

from copy import copy
from dataclasses import replace

import pytest

from p2pnode.protocols.ballots import Ballots
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.choosing import RoundBallots
from p2pnode.protocols.votes import Renewal
from tests.search.ballots import SMALL, RoundSearch
from tests.search.ballots_member import Scope
from tests.search.graph import Broken, explore

pytestmark = pytest.mark.long


@pytest.mark.parametrize("search", SMALL, ids=str)
def test_the_ballots_keep_their_guarantees(search):
    explore(search := copy(search))  # a search keeps its states, and `SMALL` outlives the test
    assert len(search.decidable) == 2


def broken_guarantee(search):
    with pytest.raises(Broken) as raised:
        explore(copy(search))
    return raised.value.guarantee


def small_quorum(patch):
    patch.setattr(Committee, "echo_quorum", property(lambda self: (self.n + self.f) // 2))


def lock_ignored(patch):
    patch.setattr(Ballots, "_respects_lock", lambda *_: True)


def stale_renewal(patch):
    patch.setattr(Ballots, "_respects_lock", lambda self, offer: not self.votes.lock or isinstance(offer, Renewal))


def late_commit(patch):
    lock = Ballots._lock

    def locks_in_a_ballot_that_it_left(self):
        if self._prepared is not None and self._prepared.ballot < self.ballot:
            self.votes = replace(self.votes, lock=self._prepared)
        return lock(self)

    patch.setattr(Ballots, "_lock", locks_in_a_ballot_that_it_left)


def lock_lost_at_a_restart(patch):
    create = Ballots.__init__

    def without_lock(self, party, name, votes, *rest):
        create(self, party, name, replace(votes, lock=None), *rest)

    patch.setattr(Ballots, "__init__", without_lock)
    never_abstains(patch)


def never_abstains(patch):
    patch.setattr(RoundBallots, "abstain_if_votes_are_lost", lambda _: False)


def nothing_repeated(patch):
    patch.setattr(Ballots, "_said", lambda _: [])


def ballots_never_grow(patch):
    patch.setattr(RoundBallots, "_seconds", lambda _: 2.0)


def narrow(ballots, remembering=()):
    return RoundSearch(ballots, liar=1, remembering=remembering, scope=Scope.NARROW)


@pytest.mark.parametrize(
    ("plant", "search", "guarantee"),
    [
        (small_quorum, SMALL[-1], "nothing invalid is kept"),
        (lock_ignored, SMALL[-1], "a lock holds"),
        (stale_renewal, SMALL[-1], "a lock holds"),
        (late_commit, SMALL[-1], "a lock holds"),
        (lock_lost_at_a_restart, narrow(2), "a lock holds"),
        (never_abstains, narrow(2, remembering=(2,)), "a lock holds"),
        (nothing_repeated, narrow(1), "progress"),
        (ballots_never_grow, narrow(1), "progress"),
    ],
)
def test_the_search_finds_a_planted_fault(monkeypatch, plant, search, guarantee):
    plant(monkeypatch)
    assert broken_guarantee(search) == guarantee


@pytest.mark.parametrize(("plant", "ballots"), [(lock_ignored, 2), (late_commit, 2), (stale_renewal, 3)])
def test_a_broken_lock_leads_to_two_decisions(monkeypatch, plant, ballots):
    plant(monkeypatch)
    monkeypatch.setattr(RoundSearch, "check_lock", lambda *_: None)
    monkeypatch.setattr(RoundSearch, "check_progress", lambda *_: None)
    assert broken_guarantee(narrow(ballots)) == "agreement"
