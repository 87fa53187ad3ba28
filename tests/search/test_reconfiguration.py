"""The small searches of reconfiguration find no fault in the real code, and find each fault that a test plants."""

from copy import copy
from dataclasses import replace

import pytest

from p2pnode.protocols import reconfiguration
from p2pnode.protocols.change import STOP_SPREAD_MAX, Carried, Change, Offer
from p2pnode.protocols.reconfiguration import Reconfiguration
from tests.search.graph import Broken, explore
from tests.search.reconfiguration import SKIPPING, SMALL, ChangeSearch

pytestmark = pytest.mark.long


@pytest.mark.parametrize("search", SMALL, ids=str)
def test_reconfiguration_keeps_its_guarantees(search):
    explore(search := copy(search))  # a search keeps its states, and `SMALL` outlives the test
    assert {change.document for change in search.decidable} == set(search.inputs.documents)
    assert len(search.decidable) >= 2 * search.documents


def wide_spread_in_every_ballot(patch):
    patch.setattr(reconfiguration, "STOP_SPREAD", STOP_SPREAD_MAX)


def narrow_spread_in_every_ballot(patch):
    patch.setattr(reconfiguration, "STOP_SPREAD_MAX", reconfiguration.STOP_SPREAD)


def stop_with_a_false_proof_is_kept(patch):
    take = Reconfiguration._take_stop

    def keeps(self, sender, message):
        is_valid = take(self, sender, message)
        self._stops.setdefault(sender, (message.step, message.signature))
        return is_valid

    patch.setattr(Reconfiguration, "_take_stop", keeps)


def approvals_unchecked(patch):
    patch.setattr(Carried, "holds", lambda *_: True)


def ends_at_the_first_stop(patch):
    patch.setattr(Offer, "change", property(lambda self: Change(self.carried.document, min(self.steps))))


def stop_forgotten_at_a_restart(patch):
    end = Reconfiguration.end.fget
    patch.setattr(
        Reconfiguration, "end", property(lambda self: end(self) if self._own_stop or self.done else self.steps)
    )
    document_not_stored(patch)


def document_not_stored(patch):
    memory = Reconfiguration.memory.fget
    patch.setattr(Reconfiguration, "memory", property(lambda self: replace(memory(self), carried=None)))


ONE_BALLOT = ChangeSearch(1, liar=0)


@pytest.mark.parametrize(
    ("plant", "search", "guarantee"),
    [
        (wide_spread_in_every_ballot, ONE_BALLOT, "no late end"),
        (narrow_spread_in_every_ballot, ChangeSearch(1, liar=0, training=SKIPPING), "progress"),
        (stop_with_a_false_proof_is_kept, ONE_BALLOT, "nothing invalid is kept"),
        (approvals_unchecked, ONE_BALLOT, "nothing invalid is kept"),
        (ends_at_the_first_stop, ONE_BALLOT, "the step is agreed"),
        (stop_forgotten_at_a_restart, ONE_BALLOT, "the step is agreed"),
        (document_not_stored, ONE_BALLOT, "progress"),
    ],
)
def test_the_search_finds_a_planted_fault(monkeypatch, plant, search, guarantee):
    plant(monkeypatch)
    with pytest.raises(Broken) as raised:
        explore(copy(search))
    assert raised.value.guarantee == guarantee
