"""At each stage of a round, a member names the peers that it waits for, and what it needs from each."""

from p2pnode.node.rounds.missing_parts import arrived, missing, missing_parts
from p2pnode.protocols.effects import Proposal
from p2pnode.protocols.rounds.effects import Kept, RoundReceived, StateReady, UpdateKept
from p2pnode.protocols.rounds.messages import Listing, RoundMessage, Vouch, listing, round_name
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.sequence import Rounds
from tests.ideal import NETWORK, A, certificate, changed, digest, echo, party, sign, signed

PLAN = Plan(0, 9, {TRAINING: 99}, 8, 5.0)
SLOT, PEERS = PLAN.at(1), (1, 2, 3)


def member(slot):
    rounds = Rounds(party(), PLAN, slot, Kept(), lambda *_: 0)
    for peer in PEERS:
        rounds.connected(peer)
    rounds.take(StateReady(slot, A, slot), 0.0)
    rounds.proceed(0.0)
    return rounds


def receive(rounds, bodies):
    for peer, body in bodies.items():
        rounds.take(RoundReceived(peer, RoundMessage(rounds.position, body)), 0.0)
    rounds.proceed(0.0)


def test_member_needs_states_then_updates_then_votes_and_then_the_leaders_decision():
    rounds = member(SLOT)
    party = rounds.round.party
    headers = [changed(signed(one, digest(one), SLOT), dtype=party.dtype, length=party.length) for one in range(4)]
    assert missing(rounds) == [], "it still trains"
    rounds.take(UpdateKept(SLOT, digest(0), A, True), 0.0)
    receive(rounds, {1: Vouch(A, 1)})
    assert missing_parts(rounds) == {2: "state", 3: "state"}

    receive(rounds, dict.fromkeys((2, 3), Vouch(A, 1)))
    receive(rounds, {1: Proposal(headers[1])})
    assert missing_parts(rounds) == {1: "bytes", 2: "announcement", 3: "announcement"}
    rounds.take(UpdateKept(SLOT, digest(1), A, False), 0.0)
    receive(rounds, {peer: echo(peer, headers[0]) for peer in (1, 2)})
    assert missing_parts(rounds)[1] == "confirmation"

    receive(rounds, {peer: certificate(headers[peer], PEERS) for peer in (1, 2)})
    assert (set(arrived(rounds)), missing_parts(rounds)) == ({0, 1, 2}, {3: "announcement"})
    receive(rounds, {3: certificate(headers[3], PEERS)})
    assert missing_parts(rounds) == dict.fromkeys(PEERS, "vote")

    statement = listing(round_name(NETWORK, SLOT), (0, 1, 2)).statement
    receive(rounds, {peer: Listing((0, 1, 2), sign(peer, statement)) for peer in (1, 2)})
    assert missing_parts(rounds) == {3: "decision"}, "member 3 leads this round"


def test_member_with_the_final_model_needs_states_and_then_signatures():
    rounds = member(PLAN.final)
    receive(rounds, {1: Vouch(A, 1)})
    assert (arrived(rounds), missing_parts(rounds)) == ((), {2: "state", 3: "state"})
    receive(rounds, {2: Vouch(A, 1)})
    assert missing_parts(rounds) == dict.fromkeys(PEERS, "signature")
