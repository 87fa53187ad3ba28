"""Defines the kinds of misbehaviour, and the proof of equivocation that third parties can verify."""

from dataclasses import dataclass
from enum import Enum

from p2pnode.protocols.header import PeerId, SignedHeader, Verify


class Fault(Enum):
    """A kind of misbehaviour that no honest peer ever shows."""

    EQUIVOCATED = "equivocated"
    """The peer signed two different headers for one slot."""
    MALFORMED = "malformed"
    """The peer sent an invalid signature, certificate or report, or a vector that is not finite."""
    IMPERSONATED = "impersonated"
    """The peer sent a message that only another member may send."""
    OUT_OF_TURN = "out of turn"
    """The peer sent a message that has no place in this protocol, such as one for a sub-round beyond the last."""


@dataclass(frozen=True, slots=True)
class Equivocation:
    """The proof that a member equivocated: two different headers that it signed for one slot.

    The headers are ordered by the bytes of their signed statements, so each pair has one form.
    """

    first: SignedHeader
    second: SignedHeader

    @classmethod
    def of(cls, one: SignedHeader, other: SignedHeader) -> Equivocation:
        """Returns the proof that consists of two conflicting signed headers, which may be given in any order."""
        return cls(*sorted((one, other), key=_statement))

    @property
    def accused(self) -> PeerId:
        return self.first.header.origin

    def holds(self, network: bytes, verify: Verify) -> bool:
        """Returns whether the accused member validly signed both headers, and they differ for one slot of this network.

        Anyone who has the genesis can make this check.
        """
        first, second = self.first.header, self.second.header
        return (
            first.network == second.network == network
            and (first.origin, first.slot) == (second.origin, second.slot)
            and _statement(self.first) < _statement(self.second)
            and all(verify(self.accused, _statement(one), one.signature) for one in (self.first, self.second))
        )


def _statement(signed: SignedHeader) -> bytes:
    return signed.header.proposal().statement
