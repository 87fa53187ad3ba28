"""The protocol of one node, event by event. The simulator checks whole networks."""

from dataclasses import replace

import pytest

import p2pnode.protocols.steps.deferred
from p2pnode.config.recipe import Recipe, build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import (
    AcceptVector,
    Aggregate,
    Evidence,
    Hello,
    Proposal,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    UncertifiedHeader,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import (
    Aggregated,
    ApplyGradient,
    CatchUp,
    CommitModel,
    ComputeGradient,
    ComputeUpdate,
    Connected,
    Ends,
    Finish,
    GradientReady,
    ModelReady,
    PruneVectors,
    Received,
    Stalled,
    Started,
    UpdateReady,
    VectorInvalid,
    VectorReceived,
)
from p2pnode.protocols.steps.meeting import RESERVED_STEPS_MAX
from p2pnode.protocols.steps.plan import Exchange
from p2pnode.protocols.steps.sequence import StepProtocol
from tests.ideal import certificate, digest, echo, party, proof, ready, report, signed


def recipe(*rounds, gradients=0, kind="signed-echo"):
    """A recipe with these numbers of sub-rounds per exchange. The first `gradients` exchanges are of gradients."""
    return Recipe(
        "test",
        tuple(
            Exchange(
                "gradient" if number < gradients else "model",
                kind,
                "trimmed-mean",
                each if isinstance(each, tuple) else (each,),
            )
            for number, each in enumerate(rounds)
        ),
    )


def node(steps=8, me=0, rounds=(1,), gradients=0, kind="signed-echo", **options):
    started = StepProtocol(party(me), recipe(*rounds, gradients=gradients, kind=kind).step_plan(steps), **options)
    started.handle(Started())
    return started


def deliver(listener, *signed_headers):
    """Deliver certified vectors of other members."""
    out = []
    for one in signed_headers:
        out += listener.handle(Received(one.header.origin, certificate(one, [1, 2, 3])))
        out += listener.handle(VectorReceived(one.header.digest))
    return out


def at(step, origin, sub_round=0):
    return signed(origin, digest(origin, step, sub_round), Slot(step, 0, sub_round))


def take_step(walker, step):
    """Run a step with certified vectors of members 1 and 2."""
    walker.handle(UpdateReady(step, digest(0, step, 0)))
    deliver(walker, at(step, 1), at(step, 2))
    return walker.handle(Aggregated(Slot(step), digest("mixed", step)))


def deliver_reliably(listener, step, witnesses=(1, 2)):
    """Deliver the vectors of members 1 and 2 by reliable broadcast, with reports of these witnesses."""
    out = []
    for one in (at(step, 1), at(step, 2)):
        out += listener.handle(Received(one.header.origin, Proposal(one)))
        out += listener.handle(VectorReceived(one.header.digest))
        for peer in (1, 2, 3):
            out += listener.handle(Received(peer, ready(one)))
    for peer in witnesses:
        out += listener.handle(Received(peer, report(0, 1, 2, slot=Slot(step))))
    return out


def aggregate_of(effects):
    [mix] = [effect for effect in effects if isinstance(effect, Aggregate)]
    return mix


# Long messages.


@pytest.mark.parametrize("slot", [Slot(0), Slot(7)], ids=["now", "later"])
def test_message_with_more_signatures_than_members_is_malformed_and_not_kept(slot):
    listener = node(kind="reliable")
    one = signed(3, digest("a"), slot)
    for word in (certificate(one, [0, 1, 2, 0, 1]), report(0, 1, 2, 3, 1023, slot=slot)):
        assert listener.handle(Received(3, word)) in ([ReportFault(3, Fault.MALFORMED)], [])
    assert listener.deferred.longest_queue == 0
    listener.handle(Received(3, certificate(one, [0, 1, 2, 3])))
    assert listener.deferred.longest_queue == (slot != Slot(0))


def test_long_waiting_message_counts_as_several(monkeypatch):
    monkeypatch.setattr(p2pnode.protocols.steps.deferred, "_ENTRIES_PER_MESSAGE", 2)
    listener = node()
    for step in (3, 4, 5):
        listener.handle(Received(3, certificate(signed(3, digest(step), Slot(step)), [0, 1, 2])))
    assert listener.deferred.longest_queue == 3 * 2
    monkeypatch.setattr(p2pnode.protocols.steps.deferred, "DEFERRED_MAX", 6)
    assert listener.deferred.congested(3)


# Evidence.


def test_new_proof_is_reported_and_sent_to_all_and_to_later_peers():
    finder = node()
    one, other = signed(3, digest("one")), signed(3, digest("other"))
    found = proof(one, other)
    finder.handle(Received(3, Proposal(one)))
    told = [ReportFault(3, Fault.EQUIVOCATED, found), SendAll(Evidence(found))]
    assert finder.handle(Received(3, Proposal(other))) == told
    assert finder.handle(Connected(1))[:2] == [Send(1, Hello(0)), Send(1, Evidence(found))]
    later = [signed(3, digest(value), Slot(0, 0, 0)) for value in ("one", "third")]
    assert finder.handle(Received(1, Evidence(proof(*later)))) == []
    elsewhere = [signed(3, digest(value), Slot(1)) for value in ("one", "other")]
    finder.handle(Received(3, Proposal(elsewhere[0])))
    assert finder.handle(Received(3, Proposal(elsewhere[1]))) == [ReportFault(3, Fault.EQUIVOCATED, proof(*elsewhere))]


def test_received_proof_is_forwarded_even_for_a_slot_that_does_not_exist():
    found = proof(*(signed(3, digest(value), Slot(10**9)) for value in ("one", "other")))
    shown = node()
    assert shown.handle(Received(1, Evidence(found))) == [
        ReportFault(3, Fault.EQUIVOCATED, found),
        SendAll(Evidence(found)),
    ]
    assert node(convicted={3: found}).handle(Received(1, Evidence(found))) == []
    assert node(convicted={3: found}).handle(Connected(2)) == [Send(2, Hello(0)), Send(2, Evidence(found))]


# A step.


def test_step_trains_broadcasts_gathers_aggregates_and_commits():
    walker = StepProtocol(party(0), recipe(1).step_plan(1))
    own, others = at(0, 0), [at(0, 1), at(0, 2)]
    assert walker.handle(Started()) == [ComputeUpdate(0)]
    assert (
        walker.missing_peers,
        walker.agreements.has_proposed(walker.position),
        set(walker.agreements.received_from(Slot(0))),
    ) == ((), False, set())
    assert walker.handle(UpdateReady(0, own.header.digest)) == [SendVector(own.header), SendAll(Proposal(own))]
    assert (
        walker.missing_peers,
        walker.agreements.has_proposed(walker.position),
        set(walker.agreements.received_from(Slot(0))),
    ) == ((1, 2, 3), True, {0})
    mix = deliver(walker, *others)[-1]
    assert isinstance(mix, Aggregate)
    assert [member for member, _ in mix.gathered.values] == [0, 1, 2]
    assert (walker.missing_peers, set(walker.agreements.received_from(Slot(0)))) == ((), {0, 1, 2})
    deliver(walker, at(0, 3))
    assert set(walker.agreements.received_from(Slot(0))) == {0, 1, 2, 3}, (
        "who comes when enough are here is not overlooked"
    )
    mixed = digest("mixed")
    assert walker.handle(Aggregated(Slot(0), mixed)) == [
        CommitModel(0, mixed),
        PruneVectors(Slot(0), Slot(0)),
        Finish(),
    ]
    assert walker.finished


def test_result_of_an_exchange_is_proposed_in_the_next():
    walker = node(steps=2, rounds=(1, 1))
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    deliver(walker, at(0, 1), at(0, 2))
    mixed = digest("mixed")
    out = walker.handle(Aggregated(Slot(0), mixed))
    proposal = signed(0, mixed, Slot(0, 1))
    assert out == [PruneVectors(Slot(0), Slot(0)), SendVector(proposal.header), SendAll(Proposal(proposal))]
    deliver(walker, *(signed(member, digest(member), Slot(0, 1)) for member in (1, 2)))
    assert walker.handle(Aggregated(Slot(0, 1), mixed))[-1] == ComputeUpdate(1)


def test_aggregate_is_proposed_in_the_next_sub_round():
    walker = node(rounds=(2,))
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    deliver(walker, at(0, 1), at(0, 2))
    mixed = signed(0, digest("mixed"), Slot(0, 0, 1))
    assert walker.agreements.has_proposed(walker.position)
    out = walker.handle(Aggregated(Slot(0), digest("mixed")))
    assert out == [PruneVectors(Slot(0), Slot(0)), SendVector(mixed.header), SendAll(Proposal(mixed))]
    assert (walker.agreements.has_proposed(walker.position), set(walker.agreements.received_from(Slot(0, 0, 1)))) == (
        True,
        {0},
    )


def test_aggregated_gradient_is_applied_and_the_model_is_proposed_next():
    walker = node(steps=2, rounds=(1, 1), gradients=1)
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    assert aggregate_of(deliver(walker, at(0, 1), at(0, 2))).into is None
    direction, model = digest("direction"), signed(0, digest("model"), Slot(0, 1))
    assert walker.handle(Aggregated(Slot(0), direction)) == [ApplyGradient(Slot(0), direction, into=Slot(0, 1))]
    assert (walker.position, walker.missing_peers) == (Slot(0), ())
    out = walker.handle(ModelReady(Slot(0), model.header.digest))
    assert out == [PruneVectors(Slot(0), Slot(0)), SendVector(model.header), SendAll(Proposal(model))]
    deliver(walker, *(signed(member, digest(member), Slot(0, 1)) for member in (1, 2)))
    agreed = digest("agreed")
    out = walker.handle(Aggregated(Slot(0, 1), agreed))
    assert out == [CommitModel(0, agreed), PruneVectors(Slot(0, 1), Slot(0)), ComputeUpdate(1)]


def test_model_is_committed_after_a_final_gradient_exchange():
    walker = node(steps=2, gradients=1)
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    deliver(walker, at(0, 1), at(0, 2))
    assert walker.handle(Aggregated(Slot(0), digest("direction"))) == [
        ApplyGradient(Slot(0), digest("direction"), into=None)
    ]
    out = walker.handle(ModelReady(Slot(0), digest("model")))
    assert out == [CommitModel(0, digest("model")), PruneVectors(Slot(0), Slot(0)), ComputeUpdate(1)]


def test_gradient_is_computed_at_the_aggregate_of_a_parameter_exchange():
    exchanges = [Exchange(what, "signed-echo", "median", (1,)) for what in ("parameters", "gradient")]
    walker = StepProtocol(party(), Recipe("test", tuple(exchanges)).step_plan(2))
    assert walker.handle(Started()) == [ComputeUpdate(0)]
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    assert aggregate_of(deliver(walker, at(0, 1), at(0, 2))).into is None, "the outcome is not proposed as it is"
    middle = digest("middle")
    assert walker.handle(Aggregated(Slot(0), middle)) == [ComputeGradient(Slot(0), middle, into=Slot(0, 1))]
    gradient = signed(0, digest("gradient"), Slot(0, 1))
    out = walker.handle(GradientReady(Slot(0), gradient.header.digest))
    assert out == [PruneVectors(Slot(0), Slot(0)), SendVector(gradient.header), SendAll(Proposal(gradient))]
    assert walker.handle(GradientReady(Slot(0), gradient.header.digest)) == []
    deliver(walker, *(signed(member, digest(member), Slot(0, 1)) for member in (1, 2)))
    direction = digest("direction")
    assert walker.handle(Aggregated(Slot(0, 1), direction)) == [ApplyGradient(Slot(0, 1), direction, into=None)]
    assert CommitModel(0, digest("model")) in walker.handle(ModelReady(Slot(0, 1), digest("model")))


@pytest.mark.parametrize(("absent", "needed"), [(0, 3), (1, 2), (2, 1), (None, 2)])
def test_exchange_sets_the_number_of_awaited_vectors(absent, needed):
    walker = StepProtocol(
        party(), Recipe("test", (Exchange("model", "signed-echo", "median", (1,), absent),)).step_plan(2)
    )
    walker.handle(Started())
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    for heard, member in enumerate((1, 2, 3), start=1):
        mixes = [effect for effect in deliver(walker, at(0, member)) if isinstance(effect, Aggregate)]
        assert len(mixes) == (heard == needed)


def test_applied_gradient_is_used_once():
    walker = node(steps=2, rounds=(1, 1), gradients=1)
    assert walker.handle(ModelReady(Slot(0), digest("model"))) == []
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    deliver(walker, at(0, 1), at(0, 2))
    assert walker.handle(ModelReady(Slot(0), digest("model"))) == []
    walker.handle(Aggregated(Slot(0), digest("direction")))
    assert walker.handle(ModelReady(Slot(0), digest("model")))
    assert walker.handle(ModelReady(Slot(0), digest("model"))) == []
    assert walker.handle(ModelReady(Slot(0, 1), digest("model"))) == []


@pytest.mark.parametrize(
    ("gradients", "into"),
    [
        (0, [Slot(0, 0, 1), Slot(0, 1), Slot(0, 1, 1), None]),
        (1, [Slot(0, 0, 1), None, Slot(0, 1, 1), None]),
    ],
)
def test_aggregation_names_the_slot_that_will_propose_its_result(gradients, into):
    walker = node(rounds=(2, 2), gradients=gradients)
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    for slot, wanted in zip([Slot(0), Slot(0, 0, 1), Slot(0, 1), Slot(0, 1, 1)], into, strict=True):
        mix = aggregate_of(deliver(walker, *(signed(member, digest(member, slot), slot) for member in (1, 2))))
        assert (mix.gathered.slot, mix.into) == (slot, wanted)
        walker.handle(Aggregated(slot, digest("mixed", slot)))
        if walker._between_exchanges:
            walker.handle(ModelReady(slot, digest("model", slot)))
    assert walker.position == Slot(1)


def test_sub_rounds_grow_with_the_step():
    walker = node(steps=4, rounds=((1, 2), 1))
    passed, horizons = [], []
    while not walker.finished:
        slot = walker.position
        passed.append(slot)
        if slot == Slot(slot.step):
            walker.handle(UpdateReady(slot.step, digest(0, slot)))
        deliver(walker, *(signed(member, digest(member, slot), slot) for member in (1, 2)))
        horizons.append(walker.progress.lookahead_slot)
        walker.handle(Aggregated(slot, digest("mixed", slot)))
    # AVG_1 for steps 0 and 1, AVG_2 from step 2.
    assert passed == [
        *(Slot(0), Slot(0, 1)),
        *(Slot(1), Slot(1, 1)),
        *(Slot(2), Slot(2, 0, 1), Slot(2, 1)),
        *(Slot(3), Slot(3, 0, 1), Slot(3, 1)),
    ]
    assert horizons == [*passed[1:], Slot(4)], "one slot beyond is talked about"


# What is said of other slots.


def test_messages_of_later_slots_wait_without_blocking_others():
    slow = node()
    slow.handle(UpdateReady(0, digest(0, 0, 0)))
    own = at(0, 0)
    for step in (2, 5, 3):
        assert slow.handle(Received(1, Proposal(at(step, 1)))) == []
    slow.handle(Received(2, echo(2, own)))
    assert slow.handle(Received(1, echo(1, own)))[0] == SendAll(certificate(own, [0, 1, 2]))


def test_slow_nodes_certify_each_other_despite_a_peer_far_ahead():
    # 0 and 1 are in step 0; 2 is far ahead, and what it says of later steps comes before its echoes of step 0.
    slow = {me: node(me=me) for me in (0, 1)}
    proposals = {me: at(0, me) for me in slow}
    for me, one in slow.items():
        one.handle(UpdateReady(0, digest(me, 0, 0)))
        for step in range(2, 8):
            one.handle(Received(2, Proposal(at(step, 2))))
        deliver(one, at(0, 2))
    for me, one in slow.items():
        one.handle(Received(1 - me, echo(1 - me, proposals[me])))
        certified = one.handle(Received(2, echo(2, proposals[me])))[0]
        assert certified == SendAll(certificate(proposals[me], [0, 1, 2]))
        other = slow[1 - me]
        other.handle(Received(me, Proposal(proposals[me])))
        out = other.handle(VectorReceived(proposals[me].header.digest))
        out += other.handle(Received(me, certified.message))
        assert any(isinstance(effect, Aggregate) for effect in out)


def test_waiting_message_is_handled_when_its_slot_begins():
    slow, later = node(), at(3, 1)
    slow.handle(Received(1, Proposal(later)))
    assert AcceptVector(later.header) not in take_step(slow, 0)
    assert AcceptVector(later.header) in take_step(slow, 1)


@pytest.mark.parametrize(
    ("rounds", "slot"),
    [
        ((1,), Slot(8)),
        ((1,), Slot(2**63 - 1)),
        ((1,), Slot(0, 1)),
        ((1,), Slot(0, 0, 1)),
        ((1,), Slot(3, 255, 65535)),
        (((1, 2, 4),), Slot(1, 0, 1)),
        (((1, 2, 4),), Slot(2, 0, 2)),
        (((1, 2, 4),), Slot(7, 0, 4)),
        (((1, 2), 1), Slot(7, 1, 1)),
    ],
)
def test_message_of_an_unknown_slot_is_reported_once(rounds, slot):
    listener = node(steps=8, rounds=rounds)
    assert not listener.plan.has(slot)
    stray = Received(2, Proposal(signed(2, digest("a"), slot)))
    assert listener.handle(stray) == [ReportFault(2, Fault.OUT_OF_TURN)]
    assert listener.handle(stray) == []
    assert not listener.deferred.congested(2)


@pytest.mark.parametrize("slot", [Slot(0), Slot(1), Slot(2, 0, 1), Slot(4, 0, 3), Slot(7, 0, 3), Slot(7, 1)])
def test_later_sub_rounds_of_a_growing_exchange_are_valid_slots(slot):
    listener = node(steps=8, rounds=((1, 2, 4), 1))
    assert listener.plan.has(slot)
    assert not any(
        isinstance(effect, ReportFault)
        for effect in listener.handle(Received(2, Proposal(signed(2, digest("a"), slot))))
    )


def test_peer_is_congested_while_too_many_of_its_messages_wait(monkeypatch):
    monkeypatch.setattr(p2pnode.protocols.steps.deferred, "DEFERRED_MAX", 2)
    slow = node()
    slow.handle(Received(1, Proposal(at(2, 1))))
    assert not slow.deferred.congested(1)
    slow.handle(Received(1, Proposal(at(3, 1))))
    assert slow.deferred.congested(1)
    assert not slow.deferred.congested(2)
    take_step(slow, 0)
    assert not slow.deferred.congested(1)


def test_memory_is_bounded_over_many_steps():
    walker = node(steps=100, retained=3)
    for step in range(100):
        out = take_step(walker, step)
        released = next(effect for effect in out if isinstance(effect, PruneVectors))
        assert released == PruneVectors(Slot(step), Slot(max(0, step - 2)))
        assert len(walker.agreements) <= 5
    assert out[-1] == Finish()


def test_memory_use_counts_agreements_and_the_most_waiting_messages_of_a_peer():
    slow = node()
    assert (len(slow.agreements), slow.deferred.longest_queue) == (0, 0)
    slow.handle(UpdateReady(0, digest(0, 0, 0)))
    assert (len(slow.agreements), slow.deferred.longest_queue) == (1, 0)
    for step, peer in ((2, 1), (3, 2), (5, 1)):
        slow.handle(Received(peer, Proposal(at(step, peer))))
    assert (len(slow.agreements), slow.deferred.longest_queue) == (1, 2)
    slow.handle(Received(1, Proposal(at(1, 1))))
    assert (len(slow.agreements), slow.deferred.longest_queue) == (2, 2)


def test_total_broadcast_retains_vectors_of_all_members():
    """A slow peer may need any member's vector from this node."""
    walker = node(steps=9, kind="reliable", retained=2)
    for step in range(5):
        walker.handle(UpdateReady(step, digest(0, step, 0)))
        assert [member for member, _ in aggregate_of(deliver_reliably(walker, step)).gathered.values] == [0, 1, 2]
        out = walker.handle(Aggregated(Slot(step), digest("mixed", step)))
        oldest = Slot(max(0, step - 1))
        assert [effect for effect in out if isinstance(effect, PruneVectors)] == [PruneVectors(oldest, oldest)]


def test_total_broadcast_waits_for_witnesses():
    walker = node(kind="reliable")
    walker.handle(UpdateReady(0, digest(0, 0, 0)))
    assert walker.missing_peers == (1, 2, 3)
    walker.handle(Received(1, report(0, 1, 2)))
    walker.handle(Received(2, report(0, 1, 3)))
    deliver_reliably(walker, 0, witnesses=())
    assert walker.missing_peers == (2, 3), "1 is a witness; of 2, who has the vector of 3, it is not known"


def test_only_retained_steps_are_answered():
    walker = node(retained=2)
    for step in range(4):
        take_step(walker, step)
    slow = at(2, 3)
    walker.handle(Received(3, Proposal(slow)))
    assert walker.handle(VectorReceived(slow.header.digest)) == [Send(3, echo(0, slow))]
    assert walker.handle(Received(3, Proposal(at(1, 3)))) == []


def test_new_link_gets_hello_then_the_retained_proposals():
    walker = node(retained=1)
    assert walker.handle(Connected(3)) == [Send(3, Hello(0))]
    for step in range(3):
        take_step(walker, step)
    greeting, *proposals = walker.handle(Connected(3))
    assert greeting == Send(3, Hello(2))
    assert proposals == [SendVector(at(2, 0).header, 3), Send(3, Proposal(at(2, 0)))]


def test_uncertified_proposals_are_forwarded_when_their_step_is_dropped():
    walker = node(retained=1)
    walker.handle(Received(3, Proposal(at(0, 3))))
    take_step(walker, 0)
    assert [effect.message.signed for effect in take_step(walker, 1) if isinstance(effect, SendAll)] == [at(0, 3)]


# Left behind.


def leave_behind(behind):
    """Peers have reached step 10, and retain only steps from 9 on. Returns what the node does then."""
    assert behind.handle(Received(1, Hello(9))) == []
    assert behind.handle(Received(1, Proposal(at(12, 1)))) == []
    return behind.handle(Received(2, Proposal(at(10, 2))))


def test_node_left_behind_joins_the_step_of_f_plus_1_peers():
    behind = node(steps=20)
    out = leave_behind(behind)
    assert out == [
        CatchUp(10),
        SendAll(Hello(10)),
        PruneVectors(Slot(10), Slot(10)),
        ComputeUpdate(10),
        AcceptVector(at(10, 2).header),
    ]
    assert behind.position == Slot(10)
    own = signed(0, digest("stale"), Slot(10))
    assert behind.handle(UpdateReady(10, digest("stale"))) == [SendVector(own.header), SendAll(Proposal(own))]
    mix = aggregate_of(deliver(behind, at(10, 2), at(10, 3)))
    assert [member for member, _ in mix.gathered.values] == [0, 2, 3]
    assert CommitModel(10, digest("joined")) in behind.handle(Aggregated(Slot(10), digest("joined")))


def far_behind(*since, step=0):
    """A node of four, at this step of twelve. The last four exchange one slice each, without a gradient.

    Peers say since when they retain steps, and that they are in step 10 or later.
    """
    behind = StepProtocol(party(0), replace(recipe(1), slices=4).step_plan(12), first_step=step)
    behind.handle(Started())
    for peer, oldest in enumerate(since, 1):
        behind.handle(Received(peer, Hello(oldest)))
    for peer in (1, 2):
        behind.handle(Received(peer, Proposal(at(12 - peer, peer))))
    return behind


def test_node_left_behind_takes_the_whole_last_pass_unless_f_plus_1_peers_forgot_its_beginning():
    assert far_behind(8, 8).position == Slot(8)
    assert far_behind(11).position == Slot(8), "the peer may be Byzantine"
    assert far_behind(9, 11).position == Slot(9)


def test_f_peers_make_a_node_skip_no_step_of_the_last_pass():
    for step in (8, 9):
        inside = far_behind(11, step=step)
        inside.handle(UpdateReady(step, digest("own")))
        inside.handle(Received(2, Proposal(at(step, 2))))
        assert [skipped_to(inside), skipped_to(inside)] == [None, None]


def test_lag_is_measured_by_f_plus_1_peers():
    one = node(steps=20)
    assert one.progress.lag == 0
    one.handle(Received(1, Proposal(at(9, 1))))
    assert one.progress.lag == 0
    one.handle(Received(2, Proposal(at(7, 2))))
    assert one.progress.lag == 7


def test_node_says_on_new_links_where_it_joined():
    behind = node(steps=20)
    leave_behind(behind)
    assert behind.handle(Connected(1))[0] == Send(1, Hello(10))


def test_results_requested_before_a_jump_are_ignored():
    """The node may jump while it waits for training, an aggregate or a local step."""
    stale = [UpdateReady(0, digest("late")), Aggregated(Slot(0), digest("late")), ModelReady(Slot(0), digest("late"))]
    for done in range(3):
        behind = node(steps=20, gradients=1)
        if done > 0:
            behind.handle(UpdateReady(0, digest(0, 0, 0)))
            deliver(behind, at(0, 1), at(0, 2))
        if done > 1:
            assert behind.handle(Aggregated(Slot(0), digest("direction"))) == [
                ApplyGradient(Slot(0), digest("direction"), None)
            ]
        assert ComputeUpdate(10) in leave_behind(behind)
        assert [behind.handle(event) for event in stale] == [[], [], []]
        assert (behind.position, behind.training, behind._between_exchanges) == (Slot(10), True, False)
        behind.handle(UpdateReady(10, digest(0, 10, 0)))
        assert aggregate_of(deliver(behind, at(10, 2), at(10, 3))).gathered.slot == Slot(10)
        assert behind.handle(Aggregated(Slot(0), digest("late"))) == []
        assert behind.handle(ModelReady(Slot(0), digest("late"))) == []
        assert behind.position == Slot(10)


def test_skipped_step_is_not_aggregated_later():
    """A late peer repeats the last missing vector, but the others were dropped at the jump."""
    behind = node(steps=20, retained=9)
    behind.handle(UpdateReady(0, digest(0, 0, 0)))
    deliver(behind, at(0, 1))
    leave_behind(behind)
    assert not [effect for effect in deliver(behind, at(0, 2)) if isinstance(effect, Aggregate)]
    assert behind.position == Slot(10)


def test_jump_forwards_uncertified_proposals_of_the_dropped_step():
    behind = node(steps=20)
    behind.handle(Received(3, Proposal(at(0, 3))))
    assert SendAll(UncertifiedHeader(at(0, 3))) in leave_behind(behind)
    assert len(behind.agreements) == 1


def test_f_peers_cannot_make_a_node_jump():
    walker = node(steps=20)
    assert walker.handle(Received(1, Hello(9))) == []
    assert walker.handle(Received(1, Proposal(at(12, 1)))) == []
    assert walker.position == Slot(0)


def test_f_peers_cannot_make_a_slow_node_give_up_steps_that_the_others_retain():
    slow = node(steps=20, retained=10)
    leave_behind(slow)
    assert slow.position == Slot(0)
    assert skipped_to(slow) == 10, "unless it waits in vain"


def test_node_does_not_jump_while_its_step_can_complete():
    walker = node(steps=20)
    for peer in (1, 2, 3):
        assert walker.handle(Received(peer, Proposal(at(12, peer)))) == []
    assert walker.position == Slot(0)


# Members that skip steps after a power cut. In a network of four, three members complete a step.


def waiting(*here, steps=2000, **skipped):
    """A node that has proposed in step 0. The members `here` have, too. Others say that they skip to a step."""
    one = node(steps=steps)
    one.handle(UpdateReady(0, digest(0, 0, 0)))
    for peer in here:
        one.handle(Received(peer, Proposal(at(0, peer))))
    for peer, since in skipped.items():
        one.handle(Received(int(peer[1:]), Hello(since)))
    return one


def skipped_to(one):
    """The step to which a node skips after a long wait; None if it does not."""
    before = one.position.step
    out = one.handle(Stalled())
    assert out == [] or out[:2] == [CatchUp(one.position.step), SendAll(Hello(one.position.step))]
    return one.position.step if one.position.step > before else None


def test_members_that_are_too_few_skip_to_the_step_of_one_that_lost_power():
    one = waiting(1, m2=40)
    assert one.position == Slot(0), "not before it has waited"
    assert one.handle(Stalled()) == [
        CatchUp(40),
        SendAll(Hello(40)),
        SendAll(UncertifiedHeader(at(0, 1))),
        PruneVectors(Slot(40), Slot(40)),
        ComputeUpdate(40),
    ]


def test_no_step_is_skipped_without_a_quorum_to_meet():
    assert skipped_to(waiting(m2=40)) is None
    assert skipped_to(waiting(1, 2, 3)) is None


def test_members_of_earlier_steps_do_not_count():
    """Otherwise a Byzantine member could drive the most advanced node on, away from all that follow it."""
    ahead = StepProtocol(party(0), recipe(1).step_plan(500), first_step=40)
    ahead.handle(Started())
    ahead.handle(UpdateReady(40, digest("own")))
    for peer in (1, 2):
        ahead.handle(Received(peer, Proposal(at(1, peer))))
    ahead.handle(Received(3, Hello(60)))
    assert skipped_to(ahead) is None


def test_waiting_in_vain_with_a_quorum_also_ends():
    """The third member proposed in this step, and lost power before it echoed."""
    assert skipped_to(waiting(1, 2, 3, m3=40)) == 40


def test_node_meets_the_member_that_skips_least():
    committee = party(0, n=7, f=2)
    one = StepProtocol(committee, recipe(1).step_plan(500))
    one.handle(Started())
    one.handle(UpdateReady(0, digest(0, 0, 0)))
    for peer in (1, 2, 3):
        one.handle(Received(peer, Proposal(at(0, peer))))
    one.handle(Received(4, Hello(30)))
    one.handle(Received(5, Hello(20)))
    assert skipped_to(one) == 20


def test_f_plus_1_members_that_skip_a_step_take_the_node_along_at_once():
    assert waiting(1, m2=40, m3=60).position == Slot(40)
    assert waiting(1, m2=1, m3=1).position == Slot(1)


def test_one_member_makes_the_node_skip_few_steps_and_never_the_last():
    assert skipped_to(waiting(1, m2=10**9)) == RESERVED_STEPS_MAX
    assert skipped_to(waiting(1, m2=10**9, steps=50)) == 49


def test_node_that_skips_in_vain_then_skips_to_a_common_step():
    """Each false claim would cost another long wait."""
    one = waiting(1, m2=5)
    assert skipped_to(one) == 5
    for origin in (1, 2):
        one.handle(Received(origin, Proposal(at(5, origin))))
    one.handle(Received(2, Hello(6)))
    assert one.skips.in_vain == 1
    assert skipped_to(one) == RESERVED_STEPS_MAX
    take_step(one, RESERVED_STEPS_MAX)
    assert one.skips.in_vain == 0


# Circles: the node exchanges vectors with eight of nineteen others.


def in_circle():
    """A node that has proposed in step 0, its neighbours, and the other members."""
    one = StepProtocol(party(0, n=20), build_recipe("circles", Committee(20, 1), circle=8).step_plan(2000))
    one.handle(Started())
    neighbours = one.progress.exchanging(0).receivers(0)
    return one, neighbours, [member for member in range(1, 20) if member not in neighbours]


def test_vector_goes_to_the_circle_only():
    one, neighbours, _ = in_circle()
    own = signed(0, digest(0), Slot(0))
    sent = one.handle(UpdateReady(0, digest(0)))
    assert sent == [*(SendVector(own.header, peer) for peer in neighbours), SendAll(Proposal(own), neighbours)]


def test_new_link_repeats_vectors_to_neighbours_only():
    one, [neighbour, *_], [outsider, *_] = in_circle()
    one.handle(UpdateReady(0, digest(0)))
    own = signed(0, digest(0), Slot(0))
    assert one.handle(Connected(outsider)) == [Send(outsider, Hello(0))]
    repeated = [SendVector(own.header, neighbour), Send(neighbour, Proposal(own))]
    assert one.handle(Connected(neighbour)) == [Send(neighbour, Hello(0)), *repeated]


def test_circle_is_aggregated_without_its_slowest_member_and_without_outsiders():
    one, neighbours, [outsider, *_] = in_circle()
    one.handle(UpdateReady(0, digest(0)))
    assert one.handle(Received(outsider, Proposal(at(0, outsider)))) == [ReportFault(outsider, Fault.OUT_OF_TURN)]
    assert one.handle(VectorReceived(at(0, outsider).header.digest)) == []
    for peer in neighbours[:-1]:
        one.handle(Received(peer, Proposal(at(0, peer))))
        out = one.handle(VectorReceived(at(0, peer).header.digest))
    assert [member for member, _ in aggregate_of(out).gathered.values] == sorted([0, *neighbours[:-1]])


def test_circle_that_lacks_a_member_after_a_power_cut_meets_again_at_a_common_step():
    one, [neighbour, *_], [outsider, *_] = in_circle()
    one.handle(Received(outsider, Hello(1)))
    assert skipped_to(one) is None
    one.handle(Received(neighbour, Hello(1)))
    assert skipped_to(one) == RESERVED_STEPS_MAX


def test_restarts_in_other_circles_make_no_node_jump():
    one, neighbours, [outsider, *_] = in_circle()
    for peer in neighbours[:2]:
        one.handle(Received(peer, Proposal(at(2, peer))))
    one.handle(Received(outsider, Hello(9)))
    assert one.position == Slot(0)
    one.handle(Received(neighbours[0], Hello(9)))
    assert one.position == Slot(2)


# Restarts.


def test_node_resumes_at_its_first_step():
    restarted = StepProtocol(party(0), recipe(1).step_plan(8), retained=3, first_step=5)
    assert restarted.handle(Started()) == [ComputeUpdate(5)]
    assert restarted.handle(Connected(1)) == [Send(1, Hello(5))]
    assert restarted.handle(Received(1, Proposal(at(4, 1)))) == []
    assert StepProtocol(party(0), recipe(1).step_plan(8), first_step=8).handle(Started()) == [Finish()]


def restarted(said, rounds=(2,), first_step=5, retained=3):
    """A node restarted at this step with these proposals, and its first effects."""
    protocol = StepProtocol(
        party(0), recipe(*rounds).step_plan(8), retained=retained, first_step=first_step, proposed=said
    )
    return protocol, protocol.handle(Started())


def whole(*steps, sub_rounds=2):
    return {Slot(step, 0, k): digest("said", step, k) for step in steps for k in range(sub_rounds)}


def repeated(*slots):
    own = [signed(0, digest("said", slot.step, slot.sub_round), slot) for slot in slots]
    return [effect for one in own for effect in (SendVector(one.header), SendAll(Proposal(one)))]


def test_restarted_node_repeats_its_earlier_proposals_and_then_trains():
    protocol, out = restarted(whole(3, 4))
    assert out == [*repeated(Slot(3), Slot(3, 0, 1), Slot(4), Slot(4, 0, 1)), ComputeUpdate(5)]
    assert protocol.position == Slot(5)
    greeting, *rest = protocol.handle(Connected(2))
    assert greeting == Send(2, Hello(3))
    assert len(rest) == 8, "four vectors and their proposals"


def test_proposal_of_the_first_step_is_repeated_after_training():
    protocol, out = restarted(whole(4) | {Slot(5): digest("said", 5, 0)})
    assert out == [*repeated(Slot(4), Slot(4, 0, 1)), ComputeUpdate(5)]
    assert protocol.handle(UpdateReady(5, digest("said", 5, 0))) == repeated(Slot(5))


@pytest.mark.parametrize(
    "said",
    [
        {},
        {Slot(4): digest("said", 4, 0)},
        {Slot(4, 0, 1): digest("said", 4, 1)},
        whole(3) | {Slot(4): digest("said", 4, 0)},  # 3 is whole, and what follows it is not
        whole(2, 3),
        whole(5, 6),
    ],
)
def test_incomplete_step_and_those_before_it_are_not_repeated(said):
    protocol, out = restarted(said)
    assert out == [ComputeUpdate(5)]
    assert protocol.handle(Connected(2)) == [Send(2, Hello(5))]
    assert protocol.handle(Received(1, Proposal(at(4, 1)))) == []


def test_step_is_complete_if_all_its_exchanges_are():
    first = {Slot(4): digest("said", 4, 0)}
    assert restarted(first, rounds=(1, 1))[1] == [ComputeUpdate(5)]
    assert len(restarted(first | {Slot(4, 1): digest("said", 4, 0)}, rounds=(1, 1))[1]) == 5


def test_complete_step_needs_all_its_growing_sub_rounds():
    assert restarted(whole(3, sub_rounds=2), rounds=((1, 2, 4),), first_step=4)[1][:-1] == repeated(
        Slot(3), Slot(3, 0, 1)
    )
    assert restarted(whole(4, sub_rounds=2), rounds=((1, 2, 4),))[1] == [ComputeUpdate(5)]
    assert len(restarted(whole(4, sub_rounds=4), rounds=((1, 2, 4),))[1]) == 9


def test_only_retained_steps_are_repeated():
    protocol, out = restarted(whole(2, 3, 4), retained=1)
    assert out == [*repeated(Slot(4), Slot(4, 0, 1)), ComputeUpdate(5)]
    assert protocol.handle(Connected(2))[0] == Send(2, Hello(4))


def test_repeated_step_is_answered_but_not_aggregated_again():
    protocol, _ = restarted(whole(4))
    other = at(4, 1)
    protocol.handle(Received(1, Proposal(other)))
    assert protocol.handle(VectorReceived(other.header.digest)) == [Send(1, echo(0, other))]
    out = deliver(protocol, other, at(4, 2), at(4, 3))
    assert not any(isinstance(effect, Aggregate | ReportFault) for effect in out)
    own = signed(0, digest("said", 4, 0), Slot(4))
    protocol.handle(Received(1, echo(1, own)))
    assert protocol.handle(Received(2, echo(2, own))) == [SendAll(certificate(own, [0, 1, 2]))]
    assert protocol.position == Slot(5)


def test_node_past_its_last_step_repeats_it_and_finishes():
    protocol, out = restarted(whole(7), first_step=8)
    assert out == [*repeated(Slot(7), Slot(7, 0, 1)), Finish()]
    assert protocol.finished


def test_network_ends_where_a_change_takes_effect():
    walker = node()
    assert walker.handle(Ends(2, decided=True)) == []
    assert ComputeUpdate(1) in take_step(walker, 0)
    late = Received(3, Proposal(at(2, 3)))
    assert ReportFault(3, Fault.OUT_OF_TURN) not in walker.handle(late), "it may not know of the change"
    assert take_step(walker, 1)[-1] == Finish()
    assert walker.finished
    assert walker.handle(Ends(2, decided=True)) == [], "it ends once"


@pytest.mark.parametrize(
    ("later", "then"),
    [
        (Ends(2, decided=True), Finish()),
        (Ends(4, decided=True), ComputeUpdate(2)),
        (Ends(3, decided=False), ComputeUpdate(2)),
    ],
)
def test_node_waits_at_a_step_that_may_belong_to_the_next_network(later, then):
    walker = node()
    walker.handle(Ends(2, decided=False))
    take_step(walker, 0)
    assert not {ComputeUpdate(2), Finish()} & {*take_step(walker, 1)}
    assert (walker.position, walker.finished) == (Slot(2), False)
    assert walker.handle(later) == [then]


def test_node_that_learns_of_the_end_in_the_next_step_ends_there():
    walker = node()
    take_step(walker, 0)
    assert walker.handle(Ends(1, decided=True)) == [Finish()]
    assert walker.handle(UpdateReady(1, digest("own"))) == []


def test_node_left_behind_skips_no_step_after_a_change():
    behind = node(steps=20)
    behind.handle(Ends(7, decided=True))
    assert CatchUp(6) in leave_behind(behind)


# A vector that is none.


def test_non_finite_vector_is_a_fault_of_its_origin():
    walker = node()
    walker.handle(Received(1, Proposal(at(0, 1))))
    assert walker.handle(VectorInvalid(at(0, 1).header.digest)) == [ReportFault(1, Fault.MALFORMED)]
