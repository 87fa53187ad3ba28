"""Members decide one end of their network. `tests/simulation/test_reconfiguration.py` adds faults and liars."""

from dataclasses import replace

import pytest

from p2pnode.protocols import change
from p2pnode.protocols.ballots import BallotTimer, StartTimer
from p2pnode.protocols.change import (
    STOP_MARGIN,
    STOP_SPREAD,
    STOP_SPREAD_MAX,
    Carried,
    Change,
    Commit,
    Offer,
    Renewal,
    Stop,
)
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.reconfiguration import (
    BALLOT_S,
    NEW_DOCUMENTS_MAX,
    OPEN_DOCUMENTS_MAX,
    Decided,
    Memory,
    Reconfiguration,
    Remember,
    SendChange,
)
from p2pnode.protocols.votes import Prepare, Wish
from tests.changes import approval, carried, commit, decision, offer, prepare, prepared, stop
from tests.ideal import JUNK, Signer, party

STEPS = 1000
ADD = b"add e"
CHANGE, OTHER = Change(ADD, 20), Change(b"remove d", 18)


def member(me=0, n=4, f=1, step=4, signer=None, memory=None, **more):
    context = party(me, n, f, signer)
    return Reconfiguration(context, STEPS, lambda: step, lambda document: document != b"no", memory, **more)


def said(effects, kind=object):
    return [effect.message for effect in effects if isinstance(effect, SendChange) and isinstance(effect.message, kind)]


def remembered(effects):
    return next((effect.memory for effect in effects if isinstance(effect, Remember)), None)


def enter(one, ballot):
    """Let a member of four enter a ballot."""
    return [effect for peer in (1, 2, 3) if peer != one.party.me for effect in one.handle(peer, Wish(ballot))]


def test_members_decide_the_approved_document_after_the_last_stop():
    members = {me: member(me, step=4 + me) for me in range(4)}
    pending = [(me, effect) for me in (1, 2, 3) for effect in members[me].approve(ADD)]
    decisions = []
    while pending:
        sender, effect = pending.pop(0)
        if isinstance(effect, Decided):
            decisions.append(effect.decision.change)
        if isinstance(effect, SendChange):
            assert effect.to is None
            for to in set(members) - {sender}:
                pending += [(to, answer) for answer in members[to].handle(sender, effect.message)]
    assert len(decisions) == 4
    assert len(set(decisions)) == 1
    assert {one.end for one in members.values()} == {decisions[0].step} <= {6 + STOP_MARGIN, 7 + STOP_MARGIN}


def test_member_alone_decides_at_once():
    one = member(n=1, f=0)
    assert one.approve(ADD)[-1] == Decided(one.decision)


def test_members_do_not_stop_for_fewer_than_a_quorum_of_owners():
    one = member()
    assert said(one.approve(ADD)) == [approval(0, ADD)]
    assert one.handle(1, approval(1, ADD)) == one.handle(2, approval(2, b"remove d")) == []
    assert one.end == STEPS
    assert one.approvals == {ADD: (0, 1), b"remove d": (2,)}
    effects = one.handle(3, approval(3, ADD))
    assert one.end == 4 + STOP_MARGIN
    assert effects == [
        Remember(Memory(carried(ADD, 0, 1, 3))),
        SendChange(replace(stop(0, one.end, ADD), carried=carried(ADD, 0, 1, 3))),
        StartTimer(BallotTimer(0, ends=True), BALLOT_S),
    ]


def test_stop_convinces_others_that_a_document_is_carried():
    one = member()
    assert said(one.handle(1, stop(1, 30, ADD))) == [stop(0, 4 + STOP_MARGIN, ADD)]


def test_network_that_ends_soon_needs_no_later_step():
    one = member(step=STEPS - 3)
    effects = [effect for peer in (1, 2, 3) for effect in one.handle(peer, approval(peer, ADD))]
    assert [stop.step for stop in said(effects, Stop)] == [STEPS]


def test_newer_approvals_replace_a_members_oldest():
    one, documents = member(), [b"%d" % number for number in range(OPEN_DOCUMENTS_MAX + 2)]
    for document in documents:
        one.handle(1, approval(1, document))
        one.approve(document)
    assert list(one.approvals) == documents[2:]
    assert [message.document for message in said(one.retransmit(1))] == documents[2:]


def test_document_that_does_not_apply_is_refused_without_blame():
    one = member()
    assert one.handle(1, approval(1, b"no")) == []
    assert one.approvals == {}
    for document in (b"no", b"x" * (change.DOCUMENT_BYTES_MAX + 1)):
        with pytest.raises(UsageError, match="does not apply"):
            one.approve(document)


def test_member_cannot_make_others_check_documents_without_end():
    one, checked = member(), []
    one._judge = lambda document: bool(checked.append(document))
    documents = [b"%d" % number for number in range(NEW_DOCUMENTS_MAX + 9)]
    for document in (*documents, *documents):
        assert one.handle(1, approval(1, document)) == []
    assert checked == documents[:NEW_DOCUMENTS_MAX]
    uncarried = Stop(30, stop(2, 30, b"").signature, Carried(b"new", ()))
    assert one.handle(2, uncarried) == [ReportFault(2, Fault.MALFORMED)]
    assert one.handle(3, approval(3, ADD)) == []
    assert checked[NEW_DOCUMENTS_MAX:] == [ADD]


def test_too_small_a_committee_changes_nothing():
    with pytest.raises(UsageError, match="n ≥ 3f"):
        member(n=3)


@pytest.mark.parametrize(
    "lie",
    [
        replace(approval(1, ADD), signature=JUNK),
        replace(stop(1, 20, ADD), signature=JUNK),
        replace(stop(1, 20, ADD), carried=carried(ADD, 0, 1)),
        stop(1, STEPS + 1, ADD),
        offer(0, CHANGE),
        Renewal(1, prepared(0, CHANGE, 0, 1)),
        Renewal(1, prepared(0, Change(ADD, STEPS + 1))),
        replace(prepare(1, 0, CHANGE), ballot=1),
        replace(commit(1, 0, CHANGE), prepared=prepared(0, CHANGE, 0, 1)),
        replace(commit(1, 0, CHANGE), signature=JUNK),
        decision(0, CHANGE, 0, 1),
    ],
    ids=lambda lie: type(lie).__name__,
)
def test_invalid_message_is_reported_once_and_silences_its_sender(lie):
    one = member()
    enter(one, 1)
    assert one.handle(1, lie) == [ReportFault(1, Fault.MALFORMED)]
    assert one.handle(1, lie) == one.handle(1, commit(1, 1, CHANGE)) == []
    assert said(one.handle(2, commit(2, 1, CHANGE)), Commit)


# Ballots.


def test_member_wants_a_ballot_that_one_honest_member_wants_and_enters_with_a_quorum():
    one = member(3)
    assert one.handle(0, Wish(7)) == []
    assert said(one.handle(1, Wish(5))) == [Wish(5)]
    assert one.ballot == 5
    assert said(one.expired(BallotTimer(5, ends=True))) == [Wish(6)]
    assert one.expired(BallotTimer(5, ends=True)) == one.expired(BallotTimer(4, ends=True)) == []
    assert one.ballot == 5
    assert one.handle(1, Wish(6)) == [StartTimer(BallotTimer(6, ends=True), 7 * BALLOT_S)]


def test_ballots_grow_without_a_ceiling():
    assert enter(member(3), 10**6)[-1] == StartTimer(BallotTimer(10**6, ends=True), (10**6 + 1) * BALLOT_S)


def test_new_leader_waits_for_locks_and_renews_the_latest():
    one = member(0)
    assert len([effect for effect in enter(one, 4) if isinstance(effect, StartTimer)]) == 2
    one.handle(1, commit(1, 1, CHANGE))
    one.handle(2, commit(2, 2, OTHER))
    one.handle(3, commit(3, 0, CHANGE))
    assert said(one.expired(BallotTimer(4, ends=False)), Renewal) == [Renewal(4, prepared(2, OTHER))]
    assert said(one.retransmit(3), Renewal) == [Renewal(4, prepared(2, OTHER))]


def test_leader_leaves_out_a_stop_that_is_far_from_the_others():
    one, all_four = member(0, n=5, step=10), carried(ADD, 1, 2, 3, 4)
    steps = {1: 27 + STOP_SPREAD, 2: 20, 3: 22, 4: 24}
    effects = [e for peer in steps for e in one.handle(peer, replace(stop(peer, steps[peer], ADD), carried=all_four))]
    assert [offered.change for offered in said(effects, Offer)] == [Change(ADD, 10 + STOP_MARGIN)]


@pytest.mark.parametrize(
    ("skips_steps", "ballot", "spread"),
    [(False, 1, STOP_SPREAD), (False, 5, STOP_SPREAD), (True, 1, STOP_SPREAD), (True, 2, STOP_SPREAD_MAX)],
)
def test_member_prepares_no_offer_whose_last_stop_is_far_from_all_honest_ones(skips_steps, ballot, spread):
    for last, accepted in ((20 + spread, True), (21 + spread, False)):
        one = member(0, skips_steps=skips_steps)
        enter(one, ballot)
        stops = tuple((peer, step, stop(peer, step, ADD).signature) for peer, step in ((1, last), (2, 20), (3, 20)))
        effects = one.handle(ballot % 4, Offer(ballot, carried(ADD, 1, 2, 3), stops))
        assert bool(said(effects, Prepare)) == accepted
        assert (ReportFault(ballot % 4, Fault.MALFORMED) in effects) == (last > 20 + STOP_SPREAD_MAX)


@pytest.mark.parametrize("is_carried", [False, True])
def test_stop_with_a_false_proof_does_not_count(is_carried):
    one = member(0)
    if is_carried:
        one.handle(2, stop(2, 20, ADD))
    assert one.handle(1, replace(stop(1, 30, ADD), carried=Carried(ADD, ()))) == [ReportFault(1, Fault.MALFORMED)]
    effects = one.handle(2, stop(2, 20, ADD)) + one.handle(3, stop(3, 20, ADD))
    assert [offered.change for offered in said(effects, Offer)] == [Change(ADD, 20)]


def test_member_with_a_lock_prepares_only_what_was_prepared_since():
    lock = Memory(ballot=2, lock=prepared(2, CHANGE))
    for offered, accepted in (
        (offer(5, OTHER), False),
        (Renewal(5, prepared(1, OTHER)), False),
        (Renewal(5, prepared(2, CHANGE)), True),
        (Renewal(5, prepared(3, OTHER)), True),
    ):
        one = member(0, memory=lock)
        enter(one, 5)
        assert bool(said(one.handle(1, offered), Prepare)) == accepted


def test_member_commits_only_in_its_present_ballot():
    """It may have prepared another change since."""
    one = member(0)
    enter(one, 5)
    assert said(one.handle(1, offer(5, OTHER)), Prepare)
    assert one.handle(1, commit(1, 4, CHANGE)) == []
    assert [message.prepared.ballot for message in said(one.handle(2, commit(2, 5, OTHER)), Commit)] == [5]


# Restarts.


def test_member_keeps_its_stop_with_its_journal_alone():
    signer = Signer(0)
    before = member(signer=signer)
    before.approve(ADD)
    for peer in (1, 2):
        before.handle(peer, approval(peer, ADD))
    after = member(signer=signer, step=15)
    assert after.end == before.end == 4 + STOP_MARGIN
    after.approve(ADD)
    effects = [effect for peer in (1, 2) for effect in after.handle(peer, approval(peer, ADD))]
    assert [stop.step for stop in said(effects, Stop)] == [before.end]


def test_member_that_lost_its_memory_prepares_no_second_change_in_a_ballot():
    signer = Signer(3)
    assert said(member(3, signer=signer).handle(0, offer(0, CHANGE)), Prepare)
    assert member(3, signer=signer).handle(0, offer(0, OTHER)) == []
    assert said(member(3, signer=signer).handle(0, offer(0, CHANGE)), Prepare)


def test_restarted_member_repeats_its_stop_and_its_lock_and_starts_no_earlier_ballot():
    signer, memory = Signer(3), None
    one = member(3, signer=signer)
    enter(one, 4)
    for effects in (one.handle(0, offer(4, CHANGE)), one.handle(1, commit(1, 4, CHANGE))):
        assert isinstance(effects[0], Remember), "it remembers before it speaks"
        memory = remembered(effects)
    memory = replace(memory, carried=carried(ADD, 0, 1, 2))
    again = member(3, signer=signer, memory=memory)
    assert again.ballot == 4
    assert {type(message) for message in said(again.start())} == {Stop, Wish, Commit}
    assert said(again.retransmit(1), Commit) == said(one.retransmit(1), Commit)


def test_member_that_has_decided_says_only_this_also_after_a_restart():
    one = member()
    effects = [effect for peer in (1, 2, 3) for effect in one.handle(peer, commit(peer, 0, CHANGE))]
    memory = remembered(effects[-3:])
    assert memory.decision.change == CHANGE
    assert effects[-3:] == [Remember(memory), SendChange(memory.decision), Decided(memory.decision)]
    assert one.approve(ADD) == one.handle(3, Wish(5)) == one.expired(BallotTimer(0, ends=True)) == []
    again = member(memory=memory)
    assert again.done
    assert again.start() == [SendChange(memory.decision), Decided(memory.decision)]
    assert again.retransmit(2) == [SendChange(memory.decision, 2)]
    assert again.end == CHANGE.step


def test_peers_decision_is_taken_only_with_a_quorum_of_commits():
    one = member()
    assert one.handle(1, decision(0, CHANGE, 1, 2)) == [ReportFault(1, Fault.MALFORMED)]
    assert not one.done
    assert one.handle(2, decision(0, CHANGE))[-1] == Decided(decision(0, CHANGE))


def test_member_prepares_only_the_first_offer_of_a_ballot_and_blames_no_repetition():
    one = member(3)
    assert said(one.handle(0, offer(0, CHANGE)), Prepare) == [prepare(3, 0, CHANGE)]
    assert one.handle(0, offer(0, CHANGE)) == one.handle(0, offer(0, OTHER)) == []


def test_repeated_vote_counts_once_and_is_no_fault():
    one = member(3)
    one.handle(0, offer(0, CHANGE))
    assert one.handle(1, prepare(1, 0, CHANGE)) == one.handle(1, prepare(1, 0, CHANGE)) == []
    assert said(one.handle(2, prepare(2, 0, CHANGE)), Commit)


def test_member_whose_signer_refuses_sends_no_approval_no_stop_and_no_vote():
    signer = Signer(3)
    signer.sign = lambda claim: None
    one = member(3, signer=signer)
    effects = one.approve(ADD) + one.handle(1, stop(1, 20, ADD)) + one.handle(0, offer(0, CHANGE))
    effects += one.handle(1, commit(1, 0, CHANGE))
    assert one.votes.lock == prepared(0, CHANGE)
    assert said(effects) == []
