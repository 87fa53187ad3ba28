"""The search finds no fault in unmasking, and finds those that these tests plant."""

from dataclasses import replace

import pytest

from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import Scheme
from p2pnode.node.rounds import payloads
from p2pnode.node.rounds.masked.record import Toss
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.serving import Held
from p2pnode.protocols.rounds.unmasking import Unmasking
from tests.search.graph import Broken, explore
from tests.search.unmasking import COIN, MASKS, SMALL, UnmaskingSearch
from tests.search.unmasking_messages import Scope
from tests.search.unmasking_rounds import Network


def broken_by(network, scope, member):
    with pytest.raises(Broken) as caught:
        explore(UnmaskingSearch(network, scope, (member,)))
    return caught.value


@pytest.mark.parametrize("search", SMALL, ids=str)
def test_every_state_keeps_the_guarantees_and_can_finish(search):
    assert explore(search).finished


@pytest.mark.parametrize("member", [0, 1, 3])
def test_liar_gives_each_member_another_coin_if_the_network_believes_that_f_is_zero(member):
    network = Network(n=4, f=0, t=1)
    assert explore(UnmaskingSearch(network, Scope.REORDERING, (member,))).finished
    broken = broken_by(network, Scope.FALSE_VOTES, member)
    assert broken.guarantee == "one coin"
    assert any("sends CoinShares" in move and "false" in move for move in broken.trace)


@pytest.mark.parametrize(("network", "guarantee"), [(COIN, "one coin"), (MASKS, "one sum")], ids=["coin", "masks"])
def test_search_finds_a_member_that_trusts_one_vote(monkeypatch, network, guarantee):
    monkeypatch.setattr(Committee, "ready_amplification_quorum", 1)
    assert broken_by(network, Scope.FALSE_VOTES, 0).guarantee == guarantee


def test_search_finds_an_answer_with_a_seed_of_the_askers_own_set(monkeypatch):
    class AllSets(Scheme):
        def held_by(self, member):
            return list(range(len(self.sets)))

    def seal_all(payload, *arguments):
        scheme = payload.scheme
        return seal(replace(payload, scheme=AllSets(scheme.n, scheme.f, scheme.t, scheme.length)), *arguments)

    seal = Payload.seal
    monkeypatch.setattr(Payload, "seal", seal_all)
    assert broken_by(COIN, Scope.FALSE_REQUESTS, 0).guarantee == "secrecy"


def test_search_finds_a_piece_that_is_served_outside_its_set(monkeypatch):
    def find_for_all(unmasking, peer, slot, digest):
        return Held.PIECE if digest in unmasking._own.get(slot, ()) else None

    monkeypatch.setattr(Unmasking, "find", find_for_all)
    assert broken_by(COIN, Scope(0), 0).guarantee == "secrecy"


def test_search_finds_shares_that_a_restart_loses(monkeypatch):
    monkeypatch.setattr(payloads, "toss_in", lambda record: Toss())
    broken = broken_by(COIN, Scope(0), 0)
    assert (broken.guarantee, broken.trace[-1]) == ("no veto", "the member restarts")


def test_search_finds_a_member_that_waits_for_shares_that_it_dropped_before_the_decision(monkeypatch):
    def drop_early(unmasking, sender, slot, message):
        return [] if unmasking._sum.tried is None else handle(unmasking, sender, slot, message)

    handle = Unmasking.handle
    monkeypatch.setattr(Unmasking, "handle", drop_early)
    assert broken_by(COIN, Scope(0), 0).guarantee == "progress"


def test_search_finds_a_victim_that_does_not_ask_again_on_a_new_link(monkeypatch):
    ask = Unmasking.ask
    monkeypatch.setattr(Unmasking, "ask", lambda unmasking, peers: ask(unmasking, peers) if len(peers) > 1 else [])
    broken = broken_by(COIN, Scope(0), COIN.victim)
    assert broken.guarantee == "progress"
    assert "breaks and returns" in broken.trace[-1]
