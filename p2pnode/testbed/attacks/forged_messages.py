"""Messages that a Byzantine node forges with its own key. None of them may convince an honest node."""

from collections.abc import Callable
from random import Random

from p2pnode.protocols.effects import (
    Certificate,
    Echo,
    Evidence,
    HeaderEcho,
    Message,
    Proposal,
    Ready,
    UncertifiedHeader,
    WitnessReport,
)
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.header import SIGNATURE_BYTES, PeerId, Signature, SignedHeader, SigningRequest, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps.plan import StepPlan

Sign = Callable[[bytes], Signature]
"""Signs a statement as one member."""


class UnrestrictedSigner:
    """Signs every request, and so allows equivocation."""

    def __init__(self, sign: Sign) -> None:
        self._sign = sign

    def sign(self, claim: SigningRequest) -> Signature | None:
        return self._sign(claim.statement)

    def reserve(self, claim: SigningRequest) -> bool:
        return True

    def reserved(self, place: str) -> bytes | None:
        return None


def forgeries(party: Context, mine: SignedHeader, sign: Sign, random: Random, plan: StepPlan) -> list[Message]:
    """Forged messages of every type. Some name a random victim, others a slot that does not exist.

    `mine` is the forger's own signed header, for a vector that it holds.
    """
    me, slot, digest, committee = party.me, mine.header.slot, mine.header.digest, party.committee
    victim = PeerId(random.choice([member for member in committee.members if member != me] or [me]))
    junk = random.randbytes(SIGNATURE_BYTES)
    own = (me, echo_of(mine, sign).signature)
    others = tuple((member, junk) for member in committee.members[: committee.echo_quorum])
    stolen = SignedHeader(party.header(victim, slot, digest), junk)
    exchange = plan.exchanges[slot.exchange]
    beyond = Slot(slot.step, slot.exchange, exchange.sub_rounds(slot.step))
    missing_slot = random.choice([beyond, Slot(slot.step, len(plan.exchanges)), Slot(plan.steps)])
    return [
        Proposal(mine),
        Certificate(mine, ()),
        Certificate(mine, (own,)),
        Certificate(mine, (own,) * committee.echo_quorum),
        Certificate(mine, others),
        Certificate(stolen, others),
        Proposal(stolen),
        UncertifiedHeader(stolen),
        HeaderEcho(stolen),
        Proposal(SignedHeader(party.header(me, missing_slot, digest), junk)),
        Echo(slot, victim, sign(stolen.header.echo().statement)),
        Echo(slot, me, junk),
        Ready(slot, victim, digest),
        Ready(slot, me, junk[: len(digest)]),
        WitnessReport(slot, committee.members),
        WitnessReport(slot, (me,)),
        WitnessReport(slot, committee.members[::-1]),
    ]


def weak_certificates(
    signed: SignedHeader, echo: tuple[PeerId, Signature], sign: Sign, quorum: int
) -> list[Certificate]:
    """Certificates of the forger's header without a quorum: they repeat one peer's echo, or add the forger's own."""
    own = (signed.header.origin, echo_of(signed, sign).signature)
    return [Certificate(signed, (echo,) * (quorum - 1)), Certificate(signed, tuple(sorted((own, echo))))]


def false_evidence(party: Context, mine: SignedHeader, sign: Sign, which: int) -> Evidence:
    """Evidence that proves no equivocation; `which` chooses its kind and the accused member."""
    me, slot, digest, members = party.me, mine.header.slot, mine.header.digest, party.committee.members
    victim = members[(me + 1 + which // 4) % len(members)]
    other = party.header(me, slot, digest[::-1])
    later = party.header(me, Slot(slot.step + 1), digest)
    names = (party.header(victim, slot, digest), party.header(victim, slot, digest[::-1]))
    kinds = (
        Equivocation(mine, mine),
        Equivocation.of(mine, SignedHeader(later, sign(later.proposal().statement))),
        Equivocation.of(mine, SignedHeader(other, mine.signature)),
        Equivocation.of(*(SignedHeader(name, sign(name.proposal().statement)) for name in names)),
    )
    return Evidence(kinds[which % 4] if victim != me else kinds[which % 3])


def echo_of(signed: SignedHeader, sign: Sign) -> Echo:
    """An echo of the header, even if the member echoed a conflicting one."""
    return Echo(signed.header.slot, signed.header.origin, sign(signed.header.echo().statement))
