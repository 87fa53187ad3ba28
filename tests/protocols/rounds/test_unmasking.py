"""A member trusts a piece only on f+1 words, and a peer gets only what it lacks, at a bounded cost."""

from itertools import combinations
from math import comb

import pytest

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import Kept, MasksSummed, PieceKept, SealSeeds, SeedsSealed, SumMasks
from p2pnode.protocols.rounds.messages import Choice, CoinShares, Pieces, Seeds, WantSeeds
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.transfers.holdings import Holdings
from p2pnode.protocols.rounds.unmasking import Unmasking
from tests.ideal import A, digest, party

SLOT, UPDATE = Slot(0, TRAINING), digest("update")
CHOICE = Choice(A, ((4, UPDATE),))
PIECES = [digest(member) for member in range(5)]
SHARES = [digest(f"share {member}") for member in range(5)]


def member(collusion=1, **on_disk):
    plan = Plan(0, 9, {TRAINING: 99}, 8, 5.0, collusion=collusion, piece_bytes=40)
    kept = Kept({SLOT: {UPDATE: A}}, **on_disk)
    return Unmasking(party(0, 5, 1), plan, kept, Holdings(kept), {1, 2, 3, 4})


def without(peer, of_each_set=PIECES):
    return tuple(one for other, one in enumerate(of_each_set) if other != peer)


def shares_of(peer):
    return CoinShares(without(peer, SHARES))


def bodies(effects):
    return [one.message.body for one in effects]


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


def test_wrong_number_of_pieces_or_shares_and_any_message_without_masks_is_reported_once():
    short = [(member(), kind(without(1)[1:])) for kind in (Pieces, CoinShares)]
    for me, message in (*short, (member(0), WantSeeds(4, UPDATE)), (member(0), CoinShares((A,)))):
        assert [type(one) for _ in range(2) for one in me.handle(1, SLOT, message)] == [ReportFault]


TOSSING = MasksSummed(SLOT, shares=without(0, SHARES))
TOSSED = MasksSummed(SLOT, without(0), shares=without(0, SHARES))


def test_share_is_taken_from_two_members_and_each_counts_once():
    me = member()
    me.proceed(CHOICE)
    assert bodies(me.take(TOSSING)) == [shares_of(0)]
    for sender, shares in [(4, CoinShares((digest("false"),) * 4)), (1, shares_of(1))] * 2:
        me.handle(sender, SLOT, shares)
        assert me.proceed(CHOICE) == []
    assert (me.missing, me.is_complete, me.wanted()) == ({2: "coin", 3: "coin"}, False, {})
    me.handle(2, SLOT, shares_of(2))
    assert [me.proceed(CHOICE) for _ in range(2)] == [[SumMasks(SLOT, CHOICE, (), (SHARES[0],))], []]
    assert bodies(me.take(TOSSED)) == [Pieces(without(0))]
    assert me.proceed(CHOICE) == []


def test_shares_before_the_decision_are_kept_and_start_nothing():
    me = member()
    assert [me.handle(peer, SLOT, shares_of(peer)) for peer in (1, 2)] == [[], []]
    assert me.retransmit(1, SLOT) == []
    assert me.proceed(CHOICE) == [SumMasks(SLOT, CHOICE, (), (SHARES[0],))]
    assert bodies(me.take(TOSSED)) == [shares_of(0), Pieces(without(0))]


def test_shares_of_another_round_do_not_count():
    me, later = member(), Slot(1, TRAINING)
    me.handle(1, SLOT, shares_of(1))
    me.enter(later)
    me.handle(2, later, shares_of(2))
    me.handle(3, SLOT, shares_of(3))
    assert me.proceed(CHOICE) == [SumMasks(later, CHOICE, ())]


def test_coin_waits_for_the_share_of_every_set_with_the_member():
    me, sets = member(2), list(combinations(range(5), 2))

    def shares(peer):
        return tuple(digest(members) for members in sets if peer not in members)

    me.proceed(CHOICE)
    me.take(MasksSummed(SLOT, shares=shares(0)))
    jobs = [me.handle(peer, SLOT, CoinShares(shares(peer))) + me.proceed(CHOICE) for peer in (1, 2, 3)]
    assert jobs == [[], [], [SumMasks(SLOT, CHOICE, (), tuple(map(digest, sets[:4])))]]


def test_member_that_lacks_seeds_sends_no_shares_and_waits_for_the_seeds():
    me = member()
    me.proceed(CHOICE)
    assert bodies(me.take(MasksSummed(SLOT, lacking=((4, UPDATE),)))) == [WantSeeds(4, UPDATE)]
    for peer in (1, 2):
        me.handle(peer, SLOT, shares_of(peer))
    assert me.proceed(CHOICE) == []
    me.handle(1, SLOT, Seeds(4, b"box"))
    assert me.proceed(CHOICE) == [SumMasks(SLOT, CHOICE, ((4, b"box"),), (SHARES[0],))]


def test_shares_are_repeated_before_the_coin_and_until_the_round_is_forgotten():
    me = member()
    me.take(TOSSING)
    assert bodies(me.retransmit(3, SLOT)) == [shares_of(0)]
    me.enter(Slot(1, TRAINING))
    assert (bodies(me.retransmit(3, SLOT)), me.slots) == ([shares_of(0)], {SLOT})
    me.forget(1)
    assert (me.retransmit(3, SLOT), me.slots) == ([], set())


def test_shares_are_repeated_after_a_restart():
    assert bodies(member(summed={SLOT: TOSSED}).retransmit(3, SLOT)) == [shares_of(0), Pieces(without(0))]


def test_seeds_that_are_sealed_after_their_round_was_forgotten_are_not_sent():
    kept = Kept({SLOT: {UPDATE: A}})
    plan, holdings = Plan(0, 9, {TRAINING: 99}, 8, 5.0, collusion=1, piece_bytes=40), Holdings(kept)
    me = Unmasking(party(0, 5, 1), plan, kept, holdings, {1, 2, 3, 4})
    me.handle(1, SLOT, WantSeeds(4, UPDATE))
    for part in (holdings, me):
        part.forget(SLOT.step + 1)
    assert me.take(SeedsSealed(1, SLOT, 4, b"sealed")) == []
    assert not me.slots


def test_member_that_lacks_seeds_names_the_peers_that_have_not_answered():
    me = member()
    me.take(MasksSummed(SLOT, lacking=((4, UPDATE),)))
    me.handle(2, SLOT, Seeds(4, b"box"))
    assert me.missing == dict.fromkeys((1, 3, 4), "seeds")
