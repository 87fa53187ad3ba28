"""The real reliable broadcast passes the small searches, and the searches find faults that are planted in it."""

from copy import copy

import pytest

from p2pnode.protocols.broadcasts.direct_echo import DirectEchoBroadcast, Tally
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.committee import Committee
from tests.search.broadcast import CALM, lying_origin
from tests.search.graph import Broken, explore
from tests.search.reliable import NO_VOTES, RESTARTS, SMALL, ReliableSearch

pytestmark = pytest.mark.long


WITHOUT_RESTARTS = ReliableSearch(lying_origin(4), exposures=[CALM, CALM, NO_VOTES])
WITH_RESTARTS = ReliableSearch(lying_origin(4), exposures=[RESTARTS, CALM, NO_VOTES])


@pytest.mark.parametrize("search", SMALL, ids=str)
def test_every_state_keeps_the_guarantees_and_can_finish(search):
    assert explore(copy(search)).finished  # the copy takes the memos with it


def counts_a_vote_twice(patch):
    def add(self, member, digest):
        self.count[digest] = min(self.count[digest] + 1, 4)
        return self.count[digest]

    patch.setattr(Tally, "add", add)


def delivers_on_too_few_readies(patch):
    patch.setattr(Committee, "ready_quorum", property(lambda self: 2 * self.f))


def never_joins_the_readies_of_others(patch):
    patch.setattr(Committee, "ready_amplification_quorum", property(lambda self: self.n))


def forgets_its_ready_in_a_restart(patch):
    patch.setattr(ReliableBroadcast, "_restore_ready", lambda self: [])


def never_repeats_its_ready(patch):
    patch.setattr(ReliableBroadcast, "retransmit", DirectEchoBroadcast.retransmit)


FAULTS = {
    "counts a vote twice": (counts_a_vote_twice, WITHOUT_RESTARTS, "quorum"),
    "delivers on too few readies": (delivers_on_too_few_readies, WITHOUT_RESTARTS, "totality"),
    "never joins the readies of others": (never_joins_the_readies_of_others, WITHOUT_RESTARTS, "progress"),
    "forgets its ready in a restart": (forgets_its_ready_in_a_restart, WITH_RESTARTS, "progress"),
    "never repeats its ready": (never_repeats_its_ready, WITHOUT_RESTARTS, "progress"),
}


@pytest.mark.parametrize(("plant", "search", "guarantee"), FAULTS.values(), ids=FAULTS)
def test_search_finds_a_planted_fault(monkeypatch, plant, search, guarantee):
    plant(monkeypatch)
    with pytest.raises(Broken) as found:
        explore(copy(search))
    assert found.value.guarantee == guarantee, found.value
