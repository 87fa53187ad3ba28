"""What members sign and send to change their network. `p2pnode.protocols.reconfiguration` decides with it.

Every statement names the network, so it counts in no other one. Each kind has its own domain prefix.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, TypeAlias

from p2pnode.protocols import votes
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import STEP_MAX, Digest, PeerId, Signature, SigningRequest, Verify
from p2pnode.protocols.votes import Prepare as Prepare
from p2pnode.protocols.votes import Signatures as Signatures
from p2pnode.protocols.votes import Wish as Wish
from p2pnode.protocols.votes import all_hold, all_signed
from p2pnode.protocols.votes import commit as commit
from p2pnode.protocols.votes import prepare as prepare
from p2pnode.protocols.votes import verify_decision as verify_decision

DOCUMENT_BYTES_MAX = 8192
"""Largest document. With it, an `Offer` of the largest network fits into a message."""

STOP_MARGIN = 16
"""Steps that a member still takes without a decision. Training goes on while the decision takes no longer."""

STOP_SPREAD = STOP_MARGIN
"""If no member skips steps, f+1 honest stops are at most so many steps before the last honest one.

That member stopped for step p + `STOP_MARGIN` while it was in step p. At least f+1 honest members took part in step
p−1, so they stop for step p or a later one."""

STOP_SPREAD_MAX = 160
"""The same for the asynchronous recipes, in which a member skips steps after a power cut."""

_INTEGER = struct.Struct(">Q")

# The signer must never forget these, whatever step the network has reached: so they all belong to the last one.


def document_digest(document: bytes) -> Digest:
    """The hash by which owners and members name a document, SHA-256."""
    return sha256(document).digest()


def approval(network: bytes, document: bytes) -> SigningRequest:
    """The member's owner agrees that this document changes the network. Not exclusive."""
    digest = document_digest(document)
    return SigningRequest(STEP_MAX, f"approve {digest.hex()}", b"p2pnode/approval/v1\0" + network + digest)


STOP_KEY = "stop"


def stop(network: bytes, step: int) -> SigningRequest:
    """Without a decision, the member takes no part in this step or a later one."""
    return SigningRequest(STEP_MAX, STOP_KEY, b"p2pnode/stop/v1\0" + network + _INTEGER.pack(step))


def step_of_stop(statement: bytes) -> int:
    (step,) = _INTEGER.unpack(statement[-_INTEGER.size :])
    return int(step)


@dataclass(frozen=True, slots=True)
class Change:
    """The end of a network: `step` and all later ones belong to the next network, which `document` describes."""

    document: bytes
    step: int

    @property
    def digest(self) -> Digest:
        return sha256(_INTEGER.pack(self.step) + self.document).digest()


@dataclass(frozen=True, slots=True)
class Carried:
    """A document that the owners of a quorum of members approve."""

    document: bytes
    approvals: Signatures

    def holds(self, network: bytes, committee: Committee, verify: Verify) -> bool:
        return all_signed(self.approvals, approval(network, self.document), committee, verify)


# Messages.


@dataclass(frozen=True, slots=True)
class Approval:
    """member → all: my owner approves this document."""

    document: bytes
    signature: Signature


@dataclass(frozen=True, slots=True)
class Stop:
    """member → all, once: I stop before this step, because this document is carried."""

    step: int
    signature: Signature
    carried: Carried


@dataclass(frozen=True, slots=True)
class Offer:
    """leader → all: prepare this document, from the last step of these stops on.

    Args:
        ballot: of this leader.
        carried: the document.
        stops: (member, step, signature) of n−f members, strictly increasing.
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
        stops = [(member, stop(network, step).statement, signature) for member, step, signature in self.stops]
        return (
            are_close(self.steps, committee)
            and all_hold(stops, committee.gather_quorum, committee, verify)
            and self.carried.holds(network, committee, verify)
        )


if TYPE_CHECKING:
    Prepared: TypeAlias = votes.Prepared[Change]
    Renewal: TypeAlias = votes.Renewal[Change]
    Commit: TypeAlias = votes.Commit[Change]
    Decision: TypeAlias = votes.Decision[Change]
else:  # classes, for `isinstance`
    Prepared, Renewal, Commit, Decision = votes.Prepared, votes.Renewal, votes.Commit, votes.Decision

ChangeMessage: TypeAlias = Approval | Stop | Wish | Offer | Renewal | Prepare | Commit | Decision


def are_close(steps: Sequence[int], committee: Committee, spread: int = STOP_SPREAD_MAX) -> bool:
    """Whether f+1 stops, one of an honest member, are at most `spread` steps before the last one."""
    supported = sorted(steps, reverse=True)[committee.ready_amplification_quorum - 1 :]
    return bool(supported) and max(steps) - supported[0] <= spread
