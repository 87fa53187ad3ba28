"""Tests the simulated disk, and the node that runs a single broadcast."""

import numpy as np
import pytest

from p2pnode.protocols.effects import AcceptVector, Proposal, ReportFault, SendAll, SendVector, WitnessReport
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.steps.effects import (
    CommitModel,
    ComputeUpdate,
    Finish,
    Received,
    Started,
    UpdateReady,
    VectorReceived,
)
from p2pnode.testbed.simulation.process import Disk, OneBroadcast
from p2pnode.testbed.simulation.scenario import one_broadcast
from tests.ideal import digest, header, party, sign, signed

ONE, OTHER = header(0, digest("one")).proposal(), header(0, digest("other")).proposal()
ZERO, FIRST = np.zeros(1, np.float32), np.ones(1, np.float32)


@pytest.fixture
def disk():
    return Disk(lambda statement: sign(0, statement))


# The disk.


def test_disk_signs_one_statement_per_slot(disk):
    assert disk.sign(ONE) == sign(0, ONE.statement)
    assert disk.sign(OTHER) is None
    assert disk.sign(ONE) == sign(0, ONE.statement)


def test_killed_process_loses_nothing(disk):
    disk.sign(ONE)
    assert disk.sign(OTHER) is None


def test_power_cut_loses_what_was_not_flushed(disk):
    disk.sign(ONE)
    disk.cut_power()
    assert disk.reserved(ONE.slot_key) is None
    assert disk.sign(OTHER) is not None
    disk.flush()
    disk.cut_power()
    assert disk.sign(ONE) is None


def proposal(value, step):
    return header(0, digest(value), Slot(step)).proposal()


def test_node_signs_nothing_new_for_reserved_steps_after_a_power_cut():
    disk = Disk(lambda statement: sign(0, statement), ahead=3, last_pass=9)
    disk.sign(proposal("first", 2))
    disk.flush()  # reserves steps 3 and 4
    for step in (3, 4):
        disk.sign(proposal("first", step))
        disk.propose(Slot(step), b"d", ZERO)
        disk.flush()
    assert disk.first_step == 4
    disk.cut_power()
    assert disk.first_step == 5
    assert [disk.sign(proposal("other", step)) is None for step in (2, 3, 4, 5)] == [True, True, True, False]
    assert disk.outbox == {}


def test_last_step_is_never_reserved():
    disk = Disk(lambda statement: sign(0, statement), ahead=8, last_pass=3)
    for step in (2, 3):
        disk.sign(proposal("first", step))
        disk.flush()
    disk.cut_power()
    assert disk.first_step == 3
    assert disk.sign(proposal("first", 3)) is not None
    assert disk.sign(proposal("other", 3)) is None


def test_reservation_binds_like_a_signature(disk):
    assert disk.reserve(ONE)
    assert disk.reserved(ONE.slot_key) == ONE.statement
    assert not disk.reserve(OTHER)
    assert disk.sign(OTHER) is None
    disk.flush()
    assert disk.reserve(ONE)
    assert not disk.reserve(OTHER)


def test_signatures_of_different_slots_are_independent(disk):
    later = header(0, digest("other"), Slot(1)).proposal()
    assert disk.reserve(ONE)
    assert disk.reserve(later)
    assert disk.reserved(header(0, digest("one"), Slot(2)).proposal().slot_key) is None


def test_first_proposal_of_a_slot_is_final(disk):
    assert disk.propose(Slot(0), b"first", FIRST) == (b"first", FIRST)
    assert disk.propose(Slot(0), b"other", ZERO) == (b"first", FIRST)


def test_disk_keeps_proposals_of_two_steps(disk):
    for slot in (Slot(0), Slot(0, 1), Slot(1), Slot(1, 0, 1), Slot(2)):
        disk.propose(slot, b"d", ZERO)
    assert list(disk.outbox) == [Slot(1), Slot(1, 0, 1), Slot(2)]


def test_new_disk_starts_at_step_zero(disk):
    assert disk.first_step == 0


def test_node_resumes_at_its_last_proposal_or_checkpoint(disk):
    disk.checkpoint = (2, None)
    assert disk.first_step == 2
    disk.propose(Slot(1), b"d", ZERO)
    assert disk.first_step == 2
    disk.propose(Slot(3), b"d", ZERO)
    assert disk.first_step == 3
    disk.propose(Slot(4, 1), b"d", ZERO)  # a step starts with exchange 0
    assert disk.first_step == 3


# A single broadcast.


def lone(me, kind="plain"):
    node = OneBroadcast(party(me), one_broadcast(kind).step_plan(1), PeerId(0))
    assert node.handle(Started()) == [ComputeUpdate(0)]
    return node


def test_origin_proposes_its_vector_and_finishes():
    origin, proposed = lone(0), signed(0, digest("v"))
    effects = origin.handle(UpdateReady(0, digest("v")))
    assert effects[:2] == [SendVector(proposed.header), SendAll(Proposal(proposed))]
    assert [effect for effect in effects if isinstance(effect, CommitModel | Finish)] == [
        CommitModel(0, digest("v")),
        Finish(),
    ]


def test_other_nodes_propose_nothing_and_finish_at_delivery():
    member, proposed = lone(1), signed(0, digest("v"))
    assert member.handle(UpdateReady(0, digest("own"))) == []
    assert member.missing_peers == (0,)
    assert member.handle(Received(PeerId(0), Proposal(proposed))) == [AcceptVector(proposed.header)]
    effects = member.handle(VectorReceived(digest("v")))
    assert [effect for effect in effects if isinstance(effect, CommitModel | Finish)] == [
        CommitModel(0, digest("v")),
        Finish(),
    ]


@pytest.mark.parametrize(
    "word", [Proposal(signed(2, digest("v"))), WitnessReport(Slot(0), (PeerId(0), PeerId(1), PeerId(2)))]
)
def test_messages_about_other_broadcasts_are_out_of_turn(word):
    assert lone(1).handle(Received(PeerId(2), word)) == [ReportFault(PeerId(2), Fault.OUT_OF_TURN)]


def test_single_broadcast_has_no_values_to_replay():
    node = lone(0)
    with pytest.raises(UsageError, match="no step before"):
        node.agreements.of(Slot(0)).replay((digest("v"),))
