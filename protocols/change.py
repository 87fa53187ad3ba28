"""Defines the statements that members sign, and the messages that they send, to change their network.

`p2pnode.protocols.reconfiguration` runs the protocol. A *document* is the bytes that describe a proposed change, such
as new members or settings.

Every statement names the network, so it counts in no other one. Each kind of statement has its own domain prefix.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, TypeAlias

from p2pnode.protocols import votes
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import STEP_MAX, Digest, PeerId, Signature, SigningRequest, Verify
from p2pnode.protocols.votes import Prepare, Signatures, Wish, all_hold, all_signed

DOCUMENT_BYTES_MAX = 8192
"""The largest size of a document that describes a change, in bytes.

With it, an `Offer` of the largest network fits into a message.
"""

STOP_MARGIN = 16
"""The number of steps that a member still takes after it learns that a quorum approves a change of the network.

It then stops until the change is decided. So training goes on without a pause if the decision takes no longer.
"""

STOP_SPREAD = STOP_MARGIN
"""The most steps by which the last honest member's stop can follow those of f+1 honest members, if none skips steps.

A stop is the step before which a member promises to halt for a change of the network. The last honest member stopped
for step p + `STOP_MARGIN` while it was in step p. At least f+1 honest members took part in step p−1, so they stop for
step p or a later one.
"""

STOP_SPREAD_MAX = 160
"""The most steps by which the last stop in a valid offer may follow the (f+1)-th latest one.

A stop is the step before which a member promises to halt for a change of the network. The limit is wider than
`STOP_SPREAD` for the sake of the asynchronous recipes, in which a member skips steps after a power cut.
"""

_INTEGER = struct.Struct(">Q")

# The signer must never forget the following statements, whatever step the network has reached. So they all belong to
# the last possible step, `STEP_MAX`.


def document_digest(document: bytes) -> Digest:
    """Returns the SHA-256 hash by which owners and members name a document that describes a change."""
    return sha256(document).digest()


def approval(network: bytes, document: bytes) -> SigningRequest:
    """Returns the statement by which a member's owner agrees that this document changes the network.

    Each document has its own key at the signer, so a member may approve several documents.
    """
    digest = document_digest(document)
    return SigningRequest(STEP_MAX, f"approve {digest.hex()}", b"p2pnode/approval/v1\0" + network + digest)


STOP_KEY = "stop"
"""The key under which the signer records a member's promise to stop. There is one key, so a member promises once."""


def stop(network: bytes, step: int) -> SigningRequest:
    """Returns the statement by which a member promises to take no part in `step` or later until a change is decided."""
    return SigningRequest(STEP_MAX, STOP_KEY, b"p2pnode/stop/v1\0" + network + _INTEGER.pack(step))


def step_of_stop(statement: bytes) -> int:
    """Returns the step that is encoded in a statement made by `stop`."""
    (step,) = _INTEGER.unpack(statement[-_INTEGER.size :])
    return int(step)


@dataclass(frozen=True, slots=True)
class Change:
    """The value that a reconfiguration decides: how and when a network ends.

    `step` and all later steps belong to the next network, which `document` describes.
    """

    document: bytes
    step: int

    @property
    def digest(self) -> Digest:
        return sha256(_INTEGER.pack(self.step) + self.document).digest()


@dataclass(frozen=True, slots=True)
class Carried:
    """A document that describes a change of the network, with the signed approvals of a quorum of members."""

    document: bytes
    approvals: Signatures

    def holds(self, network: bytes, committee: Committee, verify: Verify) -> bool:
        """Returns whether an echo quorum of members has validly signed an approval of the document."""
        return all_signed(self.approvals, approval(network, self.document), committee, verify)


# The following classes are the messages.


@dataclass(frozen=True, slots=True)
class Approval:
    """The message by which a member tells all others that its owner approves the change that
    this document describes.
    """

    document: bytes
    signature: Signature


@dataclass(frozen=True, slots=True)
class Stop:
    """A member's signed promise to halt before `step` until a change of the network is decided.

    A member makes it once, and sends it to all others. `carried` is the reason: a document that a quorum has approved.
    """

    step: int
    signature: Signature
    carried: Carried


@dataclass(frozen=True, slots=True)
class Offer:
    """A leader's proposal, sent to all members, that an approved change takes effect at the latest attached stop.

    Args:
        ballot: The ballot that the sender leads.
        carried: The document that describes the change, with a quorum's approvals.
        stops: The signed promises to halt of n−f members, as (member, step, signature), in strictly increasing order of
            the members.
    """

    ballot: int
    carried: Carried
    stops: tuple[tuple[PeerId, int, Signature], ...]

    @property
    def change(self) -> Change:
        return Change(self.carried.document, max(self.steps))

    @property
    def steps(self) -> list[int]:
        return [step for _, step, _ in self.stops]

    def holds(self, network: bytes, committee: Committee, verify: Verify) -> bool:
        """Returns whether the offer is valid: it has n−f signed stops that are close together,
        and a quorum's approvals.
        """
        stops = [(member, stop(network, step).statement, signature) for member, step, signature in self.stops]
        return (
            are_close(self.steps, committee)
            and all_hold(stops, committee.gather_quorum, committee, verify)
            and self.carried.holds(network, committee, verify)
        )


if TYPE_CHECKING:
    Prepared: TypeAlias = votes.Prepared[Change]  # noqa: UP040
    Renewal: TypeAlias = votes.Renewal[Change]  # noqa: UP040
    Commit: TypeAlias = votes.Commit[Change]  # noqa: UP040
    Decision: TypeAlias = votes.Decision[Change]  # noqa: UP040
else:  # At run time these must be plain classes, because `isinstance` rejects subscripted generics.
    Prepared, Renewal, Commit, Decision = votes.Prepared, votes.Renewal, votes.Commit, votes.Decision

ChangeMessage = Approval | Stop | Wish | Offer | Renewal | Prepare | Commit | Decision


def are_close(steps: Sequence[int], committee: Committee, spread: int = STOP_SPREAD_MAX) -> bool:
    """Returns whether f+1 of these stop steps are at most `spread` steps before the latest one.

    One of those f+1 stops is an honest member's. So Byzantine members cannot put a change off by naming a distant step.
    """
    supported = sorted(steps, reverse=True)[committee.ready_amplification_quorum - 1 :]
    return bool(supported) and max(steps) - supported[0] <= spread
