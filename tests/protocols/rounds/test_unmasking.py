"""A member trusts a piece only on f+1 words, and a peer gets only what it lacks, at a bounded cost."""

from itertools import combinations
from math import comb

import pytest

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import Kept, MasksSummed, PieceKept, SealSeeds, SeedsSealed, SumMasks
from p2pnode.protocols.rounds.holdings import Holdings
from p2pnode.protocols.rounds.messages import Choice, Pieces, Seeds, WantSeeds
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.unmasking import Unmasking
from tests.ideal import A, digest, party

SLOT, UPDATE = Slot(0, TRAINING), digest("update")
CHOICE = Choice(A, ((4, UPDATE),))
PIECES = [digest(member) for member in range(5)]


def member(collusion=1):
    plan, kept = Plan(0, 9, {TRAINING: 99}, 8, 5.0, collusion=collusion, piece_bytes=40), Kept({SLOT: {UPDATE: A}})
    return Unmasking(party(0, 5, 1), plan, kept, Holdings(kept), {1, 2, 3, 4})


def without(peer):
    return tuple(piece for other, piece in enumerate(PIECES) if other != peer)


def test_piece_is_fetched_once_two_members_name_it():
    me = member()
    me.take(MasksSummed(SLOT, without(0)))
    for _ in range(2):
        me.handle(4, SLOT, Pieces((digest("false"),) * 4))
        me.handle(1, SLOT, Pieces(without(1)))
    assert (me.wanted(), me.missing) == ({}, {2: "piece", 3: "piece"})
    me.handle(2, SLOT, Pieces(without(2)))
    assert {piece: {one.peer for one in sources} for piece, sources in me.wanted().items()} == {PIECES[0]: {1, 2}}
    assert not me.is_complete
    me.take(PieceKept(SLOT, PIECES[0]))
    assert (me.is_complete, me.wanted()) == (True, {})


@pytest.mark.parametrize(("n", "f"), [(5, 1), (9, 2), (11, 3), (13, 4), (14, 4)])
def test_pieces_arrive_although_liars_let_members_skip_the_round(n, f):
    """Member 0 finishes. The liars vouch for its state to f−1 others, and fall silent. f vouches move nobody else."""
    t, kept = Committee(n, f).collusion_max, Kept({})
    plan = Plan(0, 9, {TRAINING: 99}, 8, 5.0, collusion=t, piece_bytes=40)
    me = Unmasking(party(f, n, f), plan, kept, Holdings(kept), set(range(n - f)) - {f})

    def pieces_of(peer):
        return tuple(digest(members) for members in combinations(range(n), t) if peer not in members)

    me.take(MasksSummed(SLOT, pieces_of(f)))
    for peer in (0, *range(f + 1, n - f)):
        me.handle(peer, SLOT, Pieces(pieces_of(peer)))
    assert len(me.wanted()) == comb(n - 1, t - 1)


def test_piece_goes_only_to_the_members_of_its_set_and_not_before_the_sum():
    me = member()
    assert (me.find(3, SLOT, PIECES[3]), me.retransmit(3, SLOT)) == (None, [])
    me.take(MasksSummed(SLOT, without(0)))
    assert [peer for peer in range(5) if me.find(peer, SLOT, PIECES[3])] == [3]


def test_requests_for_seeds_cost_one_job_for_each_origin():
    me = member()
    flood = [WantSeeds(origin, update) for origin in (4, 4, 5, 900) for update in (digest("unknown"), UPDATE)]
    assert [job for one in flood for job in me.handle(1, SLOT, one)] == [SealSeeds(1, SLOT, 4, UPDATE)]
    answer = me.take(SeedsSealed(1, SLOT, 4, b"box"))
    assert me.handle(1, SLOT, WantSeeds(4, UPDATE)) == answer != []


def test_each_peer_can_make_a_member_try_its_seeds_once():
    me = member()
    assert me.proceed(CHOICE) == [SumMasks(SLOT, CHOICE, ())]
    lack = MasksSummed(SLOT, lacking=((4, UPDATE),))
    assert [(one.message.body, one.to) for one in me.take(lack)] == [(WantSeeds(4, UPDATE), (1, 2, 3, 4))]
    jobs = []
    for sealed in (b"first", b"second"):
        me.handle(4, SLOT, Seeds(4, sealed))
        jobs += me.proceed(CHOICE)
        assert me.take(lack) == []
    assert jobs == [SumMasks(SLOT, CHOICE, ((4, b"first"),))]


def test_wrong_number_of_pieces_and_any_message_without_masks_is_reported_once():
    for me, message in ((member(), Pieces(without(1)[1:])), (member(0), WantSeeds(4, UPDATE))):
        assert [type(one) for _ in range(2) for one in me.handle(1, SLOT, message)] == [ReportFault]
