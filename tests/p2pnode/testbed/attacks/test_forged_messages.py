"""Forged messages convince no honest node, raise no exception, and blame no other member."""

from random import Random
from typing import get_args

import pytest

from p2pnode.config.recipe import Recipe
from p2pnode.network.codec import decode, encode
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.effects import (
    AcceptVector,
    Aggregate,
    Certificate,
    Echo,
    FetchVector,
    HeaderEcho,
    Message,
    Proposal,
    ReportFault,
    Send,
    WitnessReport,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import SignedHeader, Slot
from p2pnode.protocols.steps.effects import CommitModel, Received, Started, UpdateReady, VectorReceived
from p2pnode.protocols.steps.plan import Exchange
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.testbed.attacks.forged_messages import false_evidence, forgeries
from tests import ideal

pytestmark = pytest.mark.long


FORGER = 3
DIGEST = ideal.digest("forged")
STEPS = 6
SLOTS = [Slot(0), Slot(0, 0, 1), Slot(0, 1)]


def recipe(kind):
    return Recipe("test", tuple(Exchange("model", kind, "trimmed-mean", rounds) for rounds in ((2, 3), (1,))))


def own(party, slot):
    header = party.header(party.me, slot, DIGEST)
    return SignedHeader(header, ideal.sign(party.me, header.proposal().statement))


def forged(kind, seed, slot=ideal.FIRST, n=4, me=FORGER, f=None):
    party = ideal.party(me, n) if f is None else ideal.party(me, n, f)
    sign = lambda statement: ideal.sign(FORGER, statement)  # noqa: E731
    messages = forgeries(party, own(party, slot), sign, Random(seed), recipe(kind).step_plan(STEPS))
    Random(seed).shuffle(messages)
    return messages


class Honest:
    """An honest node, and its effects."""

    def __init__(self, kind, me, trained=True):
        self.node = StepProtocol(ideal.party(me), recipe(kind).step_plan(STEPS))
        self.node.handle(Started())
        if trained:
            self.node.handle(UpdateReady(0, ideal.digest("honest", me)))
        self.effects = []

    def receive(self, *messages, sender=FORGER):
        for message in messages:
            self.effects += self.node.handle(Received(sender, message))

    def receive_vector(self, digest):
        self.effects += self.node.handle(VectorReceived(digest))

    def of(self, kind):
        return [effect for effect in self.effects if isinstance(effect, kind)]

    @property
    def reported(self):
        return {report.peer for report in self.of(ReportFault)}


@pytest.mark.parametrize("has_vector", [False, True])
@pytest.mark.parametrize("trained", [True, False])
@pytest.mark.parametrize("me", [0, 1])
@pytest.mark.parametrize("kind", BROADCASTS)
def test_forged_messages_convince_no_honest_node(kind, me, trained, has_vector):
    for seed in range(30):
        honest = Honest(kind, me, trained)
        for message in [one for slot in (SLOTS[:1] if has_vector else SLOTS) for one in forged(kind, seed, slot)]:
            honest.receive(message, message)
            if has_vector:
                honest.receive_vector(DIGEST)
        if trained:
            missing = set(honest.node.missing_peers)
            assert {0, 1, 2} - {me} <= missing, "nothing is delivered in another member's name"
            assert kind in ("plain", "shown") or FORGER in missing, "nor without a quorum"
            assert FORGER in missing or has_vector
        assert honest.reported == {FORGER}
        assert {effect.header.origin for effect in honest.of(AcceptVector)} <= {FORGER}
        assert {effect.message.origin for effect in honest.of(Send)} <= {FORGER}, "echoes for the forger alone"
        assert honest.of(FetchVector | Aggregate | CommitModel) == []
        assert honest.node.position == Slot(0)


@pytest.mark.parametrize("kind", BROADCASTS)
def test_a_single_forged_message_blames_the_forger_or_nobody(kind):
    for seed in range(10):
        for message in forged(kind, seed):
            for me in (0, 1, 2):
                honest = Honest(kind, me)
                honest.receive(message)
                assert honest.reported <= {FORGER}
                assert all(report.evidence is None for report in honest.of(ReportFault))
                if isinstance(message, WitnessReport) and kind == "reliable":
                    assert bool(honest.reported) == (message.delivered != (0, 1, 2, FORGER))
                if isinstance(message, Echo) and message.origin == me and kind == "signed-echo":
                    assert honest.reported, "an echo with a forged statement"


@pytest.mark.parametrize("kind", BROADCASTS)
def test_honest_vectors_are_gathered_among_forged_messages(kind):
    for seed in range(30):
        honest = Honest(kind, 0)
        honest.receive(*forged(kind, seed))
        for origin in (1, 2):
            header = ideal.signed(origin, ideal.digest("honest", origin))
            honest.receive(Proposal(header), sender=origin)
            if kind == "signed-echo":
                honest.receive(ideal.certificate(header, [0, 1, 2]), sender=origin)
            honest.receive_vector(header.header.digest)
            if kind == "direct-echo":
                for peer in (1, 2):
                    honest.receive(HeaderEcho(header), sender=peer)
            if kind == "reliable":
                for peer in (1, 2):
                    honest.receive(ideal.ready(header), sender=peer)
        if kind == "reliable":
            for peer in (1, 2):
                honest.receive(ideal.report(0, 1, 2), sender=peer)
        [aggregate] = honest.of(Aggregate)
        values = dict(aggregate.gathered.values)
        assert {peer: values[peer] for peer in (0, 1, 2)} == {peer: ideal.digest("honest", peer) for peer in (0, 1, 2)}
        assert honest.reported == {FORGER}


@pytest.mark.parametrize("kind", BROADCASTS)
@pytest.mark.parametrize("slot", [*SLOTS, Slot(STEPS - 1, 0, 2), Slot(STEPS - 1, 1)])
def test_every_message_type_is_forged_and_encodable(kind, slot):
    """The codec would refuse other messages before the protocol sees them."""
    for seed in range(10):
        messages = forged(kind, seed, slot)
        assert {type(message) for message in messages} == set(get_args(Message))
        assert all(decode(encode(message)) == message for message in messages)


def test_forged_messages_use_other_names_and_missing_slots():
    origins, missing = set(), set()
    node = StepProtocol(ideal.party(0), recipe("plain").step_plan(STEPS))
    for seed in range(30):
        messages = forged("plain", seed)
        origins |= {one.origin for one in messages if isinstance(one, Proposal | HeaderEcho | Certificate | Echo)}
        missing |= {one.slot for one in messages if not node.plan.has(one.slot)}
    assert origins == {0, 1, 2, FORGER}
    assert missing == {Slot(0, 0, 2), Slot(0, 2), Slot(STEPS)}
    alone = forged("reliable", 0, n=1, me=0, f=0)
    assert {one.origin for one in alone if isinstance(one, Proposal)} == {0}, "a single member has no victim"


@pytest.mark.parametrize(("n", "me", "kinds"), [(4, FORGER, 4), (1, 0, 3)])
def test_false_evidence_is_the_senders_fault(n, me, kinds):
    party = ideal.party(me, n, 0)
    mine = own(party, ideal.FIRST)
    evidence = [false_evidence(party, mine, lambda statement: ideal.sign(me, statement), which) for which in range(256)]
    assert len(set(evidence)) >= kinds
    assert {message.proof.accused for message in evidence} == set(range(n))
    for message in evidence:
        assert decode(encode(message)) == message
        honest = StepProtocol(ideal.party(0), recipe("plain").step_plan(STEPS))
        assert honest.handle(Received(FORGER, message)) == [ReportFault(FORGER, Fault.MALFORMED)]
