"""The search finds no fault in unmasking, and finds those that these tests plant. `Rounds` does what it assumes."""

from dataclasses import replace

import pytest

from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import Scheme
from p2pnode.node.rounds.masked.record import CoinRecord
from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.effects import (
    Keep,
    Kept,
    MasksSummed,
    RoundReceived,
    SealSeeds,
    SendRound,
    SendUpdate,
    StateReady,
    SumMasks,
    UpdateKept,
)
from p2pnode.protocols.rounds.messages import (
    Choice,
    CoinShares,
    Fetch,
    Pieces,
    RoundMessage,
    Vouch,
    WantSeeds,
    round_name,
)
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.rounds.transfers.serving import Held
from p2pnode.protocols.rounds.unmasking import Unmasking
from p2pnode.protocols.votes import Decision, commit
from tests.ideal import NETWORK, digest, party, sign
from tests.search.graph import Broken, explore
from tests.search.unmasking import COIN, SMALL, UnmaskingSearch
from tests.search.unmasking_messages import Scope
from tests.search.unmasking_rounds import BASE, EARLIER, LATER, Network


def broken_by(network, scope, member):
    with pytest.raises(Broken) as caught:
        explore(UnmaskingSearch(network, scope, (member,)))
    return caught.value


@pytest.mark.long
@pytest.mark.parametrize("search", SMALL, ids=str)
def test_every_state_keeps_the_guarantees_and_can_finish(search):
    assert explore(search).finished


@pytest.mark.long
@pytest.mark.parametrize("member", [0, 1, 3])
def test_liar_gives_each_member_another_coin_if_the_network_believes_that_f_is_zero(member):
    network = Network(n=4, f=0, t=1)
    assert explore(UnmaskingSearch(network, Scope.REORDERING, (member,))).finished
    broken = broken_by(network, Scope.FALSE_VOTES, member)
    assert broken.guarantee == "one coin"
    assert any("sends CoinShares" in move and "false" in move for move in broken.trace)


@pytest.mark.long
def test_search_finds_a_member_that_takes_a_share_from_one_peer(monkeypatch):
    monkeypatch.setattr(Committee, "ready_amplification_quorum", 1)
    assert broken_by(COIN, Scope.FALSE_VOTES, 0).guarantee == "one coin"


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
    monkeypatch.setattr("p2pnode.node.rounds.masked.record.toss_in", lambda record: CoinRecord())
    broken = broken_by(COIN, Scope(0), 0)
    assert (broken.guarantee, broken.trace[-1]) == ("no veto", "the member restarts")


@pytest.mark.long
def test_search_finds_a_member_that_waits_for_shares_that_it_dropped_before_the_decision(monkeypatch):
    def drop_early(unmasking, sender, slot, message):
        return [] if unmasking._sum.tried is None else handle(unmasking, sender, slot, message)

    handle = Unmasking.handle
    monkeypatch.setattr(Unmasking, "handle", drop_early)
    assert broken_by(COIN, Scope(0), 0).guarantee == "progress"


@pytest.mark.long
def test_search_finds_a_victim_that_does_not_ask_again_on_a_new_link(monkeypatch):
    ask = Unmasking.ask
    monkeypatch.setattr(Unmasking, "ask", lambda unmasking, peers: ask(unmasking, peers) if len(peers) > 1 else [])
    broken = broken_by(COIN, Scope(0), COIN.victim)
    assert broken.guarantee == "progress"
    assert "breaks and returns" in broken.trace[-1]


# What the search assumes of `Rounds`.

PLAN = Plan(0, 3, {TRAINING: 8}, 8, 1.0, collusion=1, piece_bytes=4)
CHOICE = Choice(BASE, tuple((origin, digest("update", origin)) for origin in range(1, 5)))
SHARES, PIECES = (tuple(digest(kind, index) for index in range(1, 5)) for kind in ("share", "piece"))


def decision():
    statement = commit(round_name(NETWORK, EARLIER), 0, CHOICE.digest).statement
    return Decision(0, CHOICE, tuple((member, sign(member, statement)) for member in range(1, 5)))


def started(slot, kept):
    rounds = Rounds(party(0, n=5), PLAN, slot, kept, offset=lambda digest, peer: 0)
    rounds.start()
    effects_of(rounds, StateReady(slot, BASE, slot))
    return rounds


def effects_of(rounds, *events):
    for event in events:
        rounds.take(event, 0.0)
    return rounds.proceed(0.0)


def from_peer(peer, body):
    return RoundReceived(peer, RoundMessage(EARLIER, body))


def jobs_in(effects):
    return [effect for effect in effects if isinstance(effect, SumMasks)]


def test_rounds_sum_masks_only_of_a_stored_decision_whose_updates_are_all_here():
    first, *others = (UpdateKept(EARLIER, update, BASE) for _, update in CHOICE.updates)
    rounds = started(EARLIER, Kept())
    assert not jobs_in(effects_of(rounds, *others))
    decided = effects_of(rounds, from_peer(1, decision()))
    assert [effect.record.decision for effect in decided if isinstance(effect, Keep)] == [decision()]
    assert not jobs_in(decided)
    assert jobs_in(effects_of(rounds, first)) == [SumMasks(EARLIER, CHOICE, ())]


def test_rounds_keep_shares_that_arrive_before_the_decision():
    rounds = started(EARLIER, Kept({EARLIER: {update: BASE for _, update in CHOICE.updates}}))
    assert not jobs_in(effects_of(rounds, from_peer(1, CoinShares(SHARES)), from_peer(2, CoinShares(SHARES))))
    assert jobs_in(effects_of(rounds, from_peer(1, decision()))) == [SumMasks(EARLIER, CHOICE, (), SHARES[:1])]


def test_rounds_ask_for_seeds_on_each_new_link():
    updates = {EARLIER: {update: BASE for _, update in CHOICE.updates}}
    rounds = started(EARLIER, Kept(updates, votes={EARLIER: Votes(decision=decision())}))
    effects_of(rounds, MasksSummed(EARLIER, lacking=CHOICE.updates[:1]))
    for _ in range(2):
        rounds.connected(3)
        assert SendRound(RoundMessage(EARLIER, WantSeeds(*CHOICE.updates[0])), (3,)) in effects_of(rounds)


@pytest.mark.parametrize("slot", [EARLIER, LATER], ids=["in the round", "after the round"])
def test_rounds_repeat_shares_and_digests_on_each_new_link_and_answer_requests(slot):
    origin, update = CHOICE.updates[0]
    votes, summed = Votes(decision=decision()), MasksSummed(EARLIER, PIECES, shares=SHARES)
    rounds = started(slot, Kept({EARLIER: {update: BASE}}, votes={EARLIER: votes}, summed={EARLIER: summed}))
    repeated = {SendRound(RoundMessage(EARLIER, body), (3,)) for body in (CoinShares(SHARES), Pieces(PIECES))}
    for _ in range(2):
        rounds.connected(3)
        assert repeated <= set(effects_of(rounds, from_peer(3, Vouch(BASE, 1))))
    assert SealSeeds(3, EARLIER, origin, update) in effects_of(rounds, from_peer(3, WantSeeds(origin, update)))
    requests = [from_peer(3, Fetch(piece)) for piece in PIECES]
    served = [effect for effect in effects_of(rounds, *requests) if isinstance(effect, SendUpdate)]
    assert served == [SendUpdate(3, EARLIER, PIECES[2], 0)]
