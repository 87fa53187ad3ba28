"""The six laws of `test_laws.py`, for the protocol that is about no vectors, and has timers."""

from copy import deepcopy
from dataclasses import replace
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.ballots import BallotTimer
from p2pnode.protocols.change import Approval, Carried, Change, Commit, Decision, Offer, Renewal, Stop
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.reconfiguration import Reconfiguration
from p2pnode.protocols.votes import Prepare, Wish
from tests.changes import approval, commit, decision, offer, prepare, prepared, stop
from tests.ideal import JUNK, party
from tests.laws.test_laws import weight

ME, PEERS = 1, (0, 2, 3)
DOCUMENTS = [b"a", b"b", b"no"]
CHANGES = [Change(document, step) for document in DOCUMENTS for step in (20, 30)]
BALLOTS = [0, 1, 2, 3]


def member():
    return Reconfiguration(party(ME), 1000, lambda: 4, lambda document: document != b"no")


def words(peer, ballot, wanted):
    """All that a correct peer may say of a change."""
    offers = [offer(ballot, wanted), *(Renewal(ballot, prepared(earlier, wanted)) for earlier in range(ballot)[-1:])]
    return [
        approval(peer, wanted.document),
        stop(peer, wanted.step, wanted.document),
        Wish(ballot),
        prepare(peer, ballot, wanted),
        commit(peer, ballot, wanted),
        decision(ballot, wanted),
        *(offers if ballot % 4 == peer else ()),
    ]


CORRECT = [
    ("handle", peer, word)
    for peer in PEERS
    for ballot in BALLOTS
    for wanted in CHANGES
    for word in words(peer, ballot, wanted)
]
FALSE = [
    ("handle", peer, word)
    for peer in PEERS
    for wanted in CHANGES
    for word in (
        *words(0, 0, wanted),
        *words(3, 3, wanted),
        stop(peer, 2**63 - 1, b"a"),
        commit(peer, 2**63 - 1, wanted),
    )
]
OWN = [
    *(("approve", document) for document in DOCUMENTS[:2]),
    *(("expired", BallotTimer(ballot, ends)) for ballot in BALLOTS for ends in (True, False)),
]
moves = st.lists(st.sampled_from(CORRECT) | st.sampled_from(FALSE) | st.sampled_from(OWN), max_size=40)
quick = settings(max_examples=40)


def take(one, move):
    name, *arguments = move
    return getattr(one, name)(*arguments)


@quick
@given(moves)
def test_protocol_is_deterministic_total_and_idempotent(moves_taken):
    one, other = member(), member()
    for move in moves_taken:
        assert take(one, move) == take(other, move)
        assert take(one, move) == take(other, move) == []


@quick
@given(st.lists(st.sampled_from(CORRECT) | st.sampled_from(OWN), max_size=60))
def test_correct_peers_are_never_accused_in_any_message_order(moves_taken):
    one = member()
    assert not any(isinstance(effect, ReportFault) for move in moves_taken for effect in take(one, move))


@quick
@given(moves)
def test_decided_member_has_no_more_effects(moves_taken):
    one = member()
    one.handle(0, decision(0, CHANGES[0]))
    assert one.done
    assert not any(take(one, move) for move in moves_taken)


def forgeries(message):
    """The message with one false part at a time."""

    def false(signatures):
        return (*signatures[:-1], (*signatures[-1][:-1], JUNK))

    if isinstance(message, Approval | Stop | Prepare | Commit):
        yield replace(message, signature=JUNK)
    if isinstance(message, Stop | Offer):
        yield replace(message, carried=Carried(message.carried.document, false(message.carried.approvals)))
    if isinstance(message, Offer):
        yield replace(message, stops=false(message.stops))
    if isinstance(message, Commit | Renewal):
        yield replace(message, prepared=replace(message.prepared, signatures=false(message.prepared.signatures)))
    if isinstance(message, Decision):
        yield replace(message, signatures=false(message.signatures))


def kept(one):
    """All that a member has, but for the peers that it ignores, and its count of the documents that it has judged."""
    left_out = ("party", "_ignored", "_judged", "_new_documents")
    return deepcopy({name: value for name, value in vars(one).items() if name not in left_out})


def test_rejected_message_leaves_nothing_behind():
    rejected = set()
    for seed in range(400):
        one, random = member(), Random(seed)
        for move in random.sample(CORRECT, random.choice((0, 1, 3, 8))):
            take(one, move)
        _, sender, message = random.choice([move for move in CORRECT if not isinstance(move[2], Wish)])
        before = kept(one)
        if any(isinstance(e, ReportFault) for e in one.handle(sender, random.choice([*forgeries(message)]))):
            rejected.add(type(message))
            assert kept(one) == before, f"seed {seed}"
    assert rejected == {Approval, Stop, Offer, Renewal, Prepare, Commit, Decision}


def test_flood_leaves_memory_bounded():
    one, random, weights = member(), Random(1), []
    for number in range(4001):
        peer, wanted = random.choice(PEERS), Change(b"%d" % number, 10 + number % 100)
        word = random.choice(words(peer, number // 4 * 4 + peer, wanted)[:5])
        one.handle(peer, word)
        if number % 2000 == 0:
            weights.append(weight(one))
    assert not one.done
    assert weights[2] <= weights[1] + 10
