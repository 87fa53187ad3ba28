"""The real signed echo broadcast passes the small searches, and the searches find faults that are planted in it."""

from copy import copy
from dataclasses import replace
from itertools import pairwise

import pytest

from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import Certificate, Echo, Proposal, Send
from tests.ideal import FIRST, JUNK, ONE, certificate, party
from tests.search.broadcast import CALM, lying_origin, lying_peer
from tests.search.graph import Broken, explore
from tests.search.signed_echo import SMALL, SignedEchoSearch

LYING_ORIGIN = SignedEchoSearch(lying_origin(4))
HONEST_ORIGIN = SignedEchoSearch(lying_peer(4), exposures=[CALM] * 3, early=0)


@pytest.mark.long
@pytest.mark.parametrize("search", SMALL, ids=str)
def test_every_state_keeps_the_guarantees_and_can_finish(search):
    assert explore(copy(search)).finished  # the copy takes the memos with it


def accepts_a_repeated_signer(patch):
    def distinct_neighbours(bounded):
        below, *signers, above = bounded
        return pairwise((below, *dict.fromkeys(signers), above))

    patch.setattr("p2pnode.protocols.broadcasts.signed_echo.pairwise", distinct_neighbours)


def trusts_any_echo_in_its_own_name(patch):
    patch.setattr(SignedEchoBroadcast, "_is_my_echo", lambda self, header, member, signature: member == self.party.me)


def forgets_its_echo_in_a_restart(patch):
    def echo(self, digest):
        if self.signed is None or not self._may_echo(digest):
            return []
        self._my_echo = self.party.signer.sign(replace(self.signed.header.echo(), exclusive=False))
        return [Send(self.origin, Echo(self.slot, self.origin, self._my_echo))]

    patch.setattr(SignedEchoBroadcast, "_echo", echo)


def never_repeats(kind):
    def plant(patch):
        retransmit = SignedEchoBroadcast.retransmit

        def without(self, peer):
            return [one for one in retransmit(self, peer) if not isinstance(getattr(one, "message", None), kind)]

        patch.setattr(SignedEchoBroadcast, "retransmit", without)

    return plant


def wants_only_the_first_vector(patch):
    patch.setattr(SignedEchoBroadcast, "_wants", SignedEchoBroadcast._is_first)


FAULTS = {
    "accepts a repeated signer": (accepts_a_repeated_signer, LYING_ORIGIN, "innocence"),
    "trusts any echo in its own name": (trusts_any_echo_in_its_own_name, LYING_ORIGIN, "innocence"),
    "forgets its echo in a restart": (forgets_its_echo_in_a_restart, LYING_ORIGIN, "no contradiction"),
    "wants only the first vector": (wants_only_the_first_vector, LYING_ORIGIN, "progress"),
    "never repeats its echo": (never_repeats(Echo), HONEST_ORIGIN, "progress"),
    "never repeats the certificate": (never_repeats(Certificate), HONEST_ORIGIN, "progress"),
}


@pytest.mark.long
@pytest.mark.parametrize(("plant", "search", "guarantee"), FAULTS.values(), ids=FAULTS)
def test_search_finds_a_planted_fault(monkeypatch, plant, search, guarantee):
    plant(monkeypatch)
    with pytest.raises(Broken) as found:
        explore(copy(search))
    assert found.value.guarantee == guarantee, found.value


def test_member_keeps_no_certificate_whose_header_has_a_forged_signature():
    member = SignedEchoBroadcast(party(1), FIRST, 0)
    member.handle(0, Proposal(ONE))
    member.handle(0, replace(certificate(ONE, [2, 3]), signed=replace(ONE, signature=JUNK)))
    assert member.certificate is None
