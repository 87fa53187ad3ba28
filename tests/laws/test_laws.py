"""Tests six laws that hold for every protocol and for the node that combines them."""

from functools import cache
from itertools import combinations, product
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import p2pnode.protocols.steps.deferred
from p2pnode.config.recipe import Recipe
from p2pnode.protocols.averaging import AveragingAgreement
from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.broadcasts.direct_echo import DirectEchoBroadcast
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.broadcasts.shown import ShownBroadcast
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import (
    Aggregate,
    Certificate,
    Echo,
    Evidence,
    HeaderEcho,
    Hello,
    Proposal,
    Ready,
    ReportFault,
    UncertifiedHeader,
)
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.gather import Gather
from p2pnode.protocols.header import SignedHeader, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps.effects import Aggregated, Received, Started, UpdateReady, VectorInvalid, VectorReceived
from p2pnode.protocols.steps.plan import Exchange
from p2pnode.protocols.steps.sequence import StepProtocol
from tests.ideal import JUNK, Signer, certificate, digest, echo, party, proof, ready, report, sign, signed

ME = 1
MEMBERS = range(4)
SUB_ROUNDS = 2
OWN = digest("mine")

SUBJECTS = {
    "plain, as origin": lambda us: BestEffortBroadcast(us, Slot(0), ME),
    "plain, as member": lambda us: BestEffortBroadcast(us, Slot(0), 0),
    "shown, as origin": lambda us: ShownBroadcast(us, Slot(0), ME),
    "shown, as member": lambda us: ShownBroadcast(us, Slot(0), 0),
    "signed echo, as origin": lambda us: SignedEchoBroadcast(us, Slot(0), ME),
    "signed echo, as member": lambda us: SignedEchoBroadcast(us, Slot(0), 0),
    "direct echo, as member": lambda us: DirectEchoBroadcast(us, Slot(0), 0),
    "reliable, as origin": lambda us: ReliableBroadcast(us, Slot(0), ME),
    "reliable, as member": lambda us: ReliableBroadcast(us, Slot(0), 0),
    "gather of plain": lambda us: Gather(us, Slot(0), BestEffortBroadcast),
    "gather of signed echo": lambda us: Gather(us, Slot(0), SignedEchoBroadcast),
    "gather of reliable": lambda us: Gather(us, Slot(0), ReliableBroadcast),
    "agreement over plain": lambda us: AveragingAgreement(us, Slot(0), SUB_ROUNDS, BestEffortBroadcast),
    "agreement over signed echo": lambda us: AveragingAgreement(us, Slot(0), SUB_ROUNDS, SignedEchoBroadcast),
    "agreement over reliable": lambda us: AveragingAgreement(us, Slot(0), SUB_ROUNDS, ReliableBroadcast),
    "node": lambda us: StepProtocol(
        us, Recipe("", (Exchange("model", "signed-echo", "mean", (SUB_ROUNDS,)),)).step_plan(3)
    ),
    "node over shown": lambda us: StepProtocol(
        us, Recipe("", (Exchange("model", "shown", "mean", (SUB_ROUNDS,)),)).step_plan(3)
    ),
    "node over reliable": lambda us: StepProtocol(
        us, Recipe("", (Exchange("model", "reliable", "mean", (SUB_ROUNDS,)),)).step_plan(3)
    ),
}
FINITE = [name for name in SUBJECTS if "node" not in name and "shown" not in name]
"""Protocols that are done at some time. A shown broadcast listens until its step is over."""


class Recording(Signer):
    """Records all signing requests."""

    def __init__(self, me):
        super().__init__(me)
        self.asked = []

    def sign(self, claim):
        self.asked.append(claim)
        return super().sign(claim)


class Subject:
    """One interface for protocols and nodes. It starts the next local action only when that is due."""

    def __init__(self, name):
        self.it = SUBJECTS[name](party(ME, signer=Recording(ME)))
        self.mix = None
        self.started = False

    def take(self, move):
        kind, *arguments = move
        effects = getattr(self, kind)(*arguments)
        assert isinstance(effects, list)
        self.mix = next((effect for effect in effects if isinstance(effect, Aggregate)), self.mix)
        return effects

    def go(self):
        if not self.started:
            self.started = True
            if isinstance(self.it, StepProtocol):
                return self.it.handle(Started())
            may = getattr(self.it, "is_origin", True)
            return self.it.start(OWN) if may else []
        if self.mix is not None:
            slot, self.mix = self.mix.gathered.slot, None
            mixture = digest("mixed", slot)
            if self.node:
                return self.it.handle(Aggregated(slot, mixture))
            return self.it.aggregated(mixture)
        if self.node and self.it.training:
            return self.it.handle(UpdateReady(self.it.position.step, OWN))
        return []

    @property
    def node(self):
        return isinstance(self.it, StepProtocol)

    def receive(self, sender, message):
        if self.node:
            return self.it.handle(Received(sender, message))
        return self.it.handle(sender, message) if not isinstance(message, Hello | Evidence) else []

    def arrive(self, named):
        predicted, signer = (
            (self.it.agreements if self.node else self.it).pending_signatures(named),
            self.it.party.signer,
        )
        signer.asked.clear()
        effects = self.it.handle(VectorReceived(named)) if self.node else self.it.payload_received(named)
        assert signer.asked == predicted, "pending_signatures predicts all signatures"
        return effects

    def spoil(self, named):
        return self.it.handle(VectorInvalid(named)) if self.node else self.it.payload_invalid(named)


# All messages that can be decoded: mostly invalid, but close enough to valid ones to reach deep code.

slots = st.sampled_from(
    [Slot(0), Slot(0), Slot(0, 0, 1), Slot(0, 0, SUB_ROUNDS), Slot(0, 1), Slot(1), Slot(2), Slot(9)]
)
members = st.sampled_from([*MEMBERS, 0, ME])
digests = st.sampled_from([OWN, digest("a"), digest("b"), digest("c")])


@st.composite
def headers(draw):
    one = signed(draw(st.sampled_from([*MEMBERS, 0, ME, 1023])), draw(digests), draw(slots))
    return draw(st.sampled_from([one, one, one, SignedHeader(one.header, JUNK)]))


@st.composite
def certificates(draw):
    one = draw(headers())
    signers = draw(
        st.sampled_from([[0, 1, 2], [0, 2, 3], [0, 1, 2, 3]]) | st.lists(st.sampled_from([*MEMBERS, 9]), max_size=5)
    )
    whole = certificate(one, signers)
    return draw(st.sampled_from([whole, whole, Certificate(one, tuple((member, JUNK) for member in signers))]))


@st.composite
def echoes(draw):
    one, signer = draw(headers()), draw(members)
    return draw(st.sampled_from([echo(signer, one), echo(signer, one), Echo(one.header.slot, one.header.origin, JUNK)]))


@st.composite
def readies(draw):
    return Ready(draw(slots), draw(st.sampled_from([*MEMBERS, 0, ME, 1023])), draw(digests))


@st.composite
def reports(draw):
    right = st.sampled_from([whole for size in (3, 4) for whole in combinations(MEMBERS, size)])
    return report(*draw(right | right | st.lists(st.sampled_from([*MEMBERS, 1023]), max_size=5)), slot=draw(slots))


@st.composite
def proofs(draw):
    one, other, slot = draw(headers()), draw(headers()), draw(slots)
    right = proof(*(signed(draw(members), digest(value), slot) for value in ("a", "b")))
    return Evidence(draw(st.sampled_from([right, Equivocation(one, other), Equivocation(one, one)])))


messages = st.one_of(
    headers().map(Proposal),
    headers().map(UncertifiedHeader),
    certificates(),
    echoes(),
    headers().map(HeaderEcho),
    readies(),
    reports(),
    st.integers(0, 2**63 - 1).map(Hello),
    proofs(),
)
others = st.sampled_from([peer for peer in MEMBERS if peer != ME])
moves = st.one_of(
    st.tuples(st.just("receive"), others, messages),
    st.tuples(st.just("receive"), others, messages),
    st.tuples(st.just("arrive"), digests),
    st.tuples(st.just("spoil"), digests),
    st.tuples(st.just("go")),
)
move_lists = st.lists(moves, max_size=40)
every_subject = pytest.mark.parametrize("name", SUBJECTS)
quick = settings(max_examples=40)


@every_subject
@quick
@given(moves_taken=move_lists)
def test_protocols_are_deterministic_total_and_idempotent(name, moves_taken):
    one, other = Subject(name), Subject(name)
    for move in moves_taken:
        effects = one.take(move)
        assert other.take(move) == effects
        if move[0] != "go":
            assert one.take(move) == other.take(move) == []


@pytest.fixture(scope="module")
def flood():
    """Each entry has a sender, its message, and a move in which the message's vector arrives or proves invalid."""
    random, entries = Random(1), []
    for number in range(5001):
        slot = Slot(random.choice([0, 0, 0, 1, 2]), 0, random.choice([0, 0, 1, 2]))
        one = signed(random.choice(MEMBERS), digest("flood", number), slot)
        sender = random.choice([0, 2, 3])
        signers = random.sample(MEMBERS, 3)
        message = random.choice(
            [
                Proposal(one),
                UncertifiedHeader(one),
                echo(sender, one),
                certificate(one, sorted(signers)),
                certificate(one, signers),
                HeaderEcho(one),
                ready(one),
                report(*sorted(signers), slot=slot),
                report(*signers, slot=slot),
                Evidence(proof(one, signed(one.header.origin, digest("another", number), slot))),
                Evidence(proof(one, one)),
            ]
        )
        entries.append((sender, message, (random.choice(["arrive", "spoil"]), one.header.digest)))
    return entries


@every_subject
def test_flood_leaves_memory_bounded(name, flood, monkeypatch):
    monkeypatch.setattr(p2pnode.protocols.steps.deferred, "DEFERRED_MAX", 16)
    subject, weights = Subject(name), {}
    subject.take(("go",))
    subject.take(("go",))
    for number, (sender, message, arrival) in enumerate(flood):
        if not (subject.node and subject.it.deferred.congested(sender)):
            subject.take(("receive", sender, message))
        subject.take(arrival)
        if number % 1000 == 0:
            weights[number] = weight(subject.it)
    n, slots_in_play = len(MEMBERS), 3 * SUB_ROUNDS
    assert weights[5000] == weights[4000], "the end of the flood used more memory"
    assert weights[5000] <= 40 * n * n * slots_in_play


@cache
def correct_traffic(name):
    """All messages and vectors that correct peers can send to `ME`."""
    kind = next((kind for kind in ("plain", "shown", "direct echo", "reliable") if kind in name), "signed echo")
    traffic = []
    for slot, origin in product([Slot(0), Slot(0, 0, 1)], MEMBERS):
        one = signed(origin, digest("true", origin, slot), slot)
        if origin == ME:
            one = signed(ME, OWN if slot == Slot(0) else digest("mixed", Slot(0)), slot)
        if isinstance(SUBJECTS[name](party(ME)), Broadcast):
            if (slot, origin) != (Slot(0), _origin(name)):
                continue
        elif kind == "reliable" and origin != ME and (slot == Slot(0) or "gather" not in name):
            traffic += [
                ("receive", origin, report(*members, slot=slot)) for members in ((0, 1, 2), (0, 1, 2, 3), (1, 2, 3))
            ]
        if isinstance(SUBJECTS[name](party(ME)), Gather) and slot != Slot(0):
            continue
        traffic.append(("arrive", one.header.digest))
        if origin != ME:
            traffic.append(("receive", origin, Proposal(one)))
        for peer in (0, 2, 3) if kind == "signed echo" else ():
            traffic += [("receive", peer, UncertifiedHeader(one)), ("receive", peer, certificate(one, [0, 2, 3]))]
            traffic += [("receive", peer, echo(peer, one))] * (origin == ME)
        for peer in (0, 2, 3) if kind == "shown" else ():
            traffic += [("receive", peer, UncertifiedHeader(one))] * (peer != origin)
        for peer in (0, 2, 3) if kind in ("direct echo", "reliable") else ():
            traffic += [("receive", peer, HeaderEcho(one))]
            traffic += [("receive", peer, ready(one))] * (kind == "reliable")
    return tuple(traffic)


def _origin(name):
    return ME if "origin" in name else 0


@every_subject
@quick
@given(data=st.data())
def test_correct_peers_are_never_accused_in_any_message_order(name, data):
    subject, traffic = Subject(name), correct_traffic(name)
    for move in data.draw(st.lists(st.sampled_from([*traffic, ("go",)]), max_size=60)):
        assert not any(isinstance(effect, ReportFault) for effect in subject.take(move)), move


@pytest.mark.parametrize("name", FINITE)
@quick
@given(before=move_lists, after=move_lists)
def test_finished_protocol_has_no_more_effects(name, before, after):
    subject = Subject(name)
    for move in before:
        subject.take(move)
    for _ in range(SUB_ROUNDS):
        subject.take(("go",))
        for move in correct_traffic(name) * 2:
            subject.take(move)
        subject.take(("go",))
    if not before:
        assert subject.it.done, "correct peers finish the protocol"
    if subject.it.done:
        for move in after:
            assert move[0] == "go" or subject.take(move) == []


@pytest.mark.parametrize("name", FINITE)
@quick
@given(data=st.data())
def test_late_starter_finishes_with_correct_peers(name, data):
    subject, traffic = Subject(name), correct_traffic(name)
    for move in data.draw(st.permutations(traffic)):
        subject.take(move)
    for _ in range(1 + SUB_ROUNDS):
        subject.take(("go",))
        for move in traffic * 2:
            subject.take(move)
    assert subject.it.done


def weight(thing):
    """Number of reachable values, without those that all instances share."""
    if isinstance(thing, Context | Recipe | type):
        return 0
    if isinstance(thing, dict):
        return sum(1 + weight(value) for value in thing.values())
    if isinstance(thing, list | tuple | set | frozenset):
        return sum(1 + weight(value) for value in thing)
    return 1 + weight(vars(thing)) if hasattr(thing, "__dict__") else 1


def test_ideal_signatures_are_distinct():
    assert len(sign(1, b"a")) == len(JUNK)
    assert len({sign(1, b"a"), sign(2, b"a"), sign(1, b"b")}) == 3
