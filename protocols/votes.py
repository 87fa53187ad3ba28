"""What members sign and send in `p2pnode.protocols.ballots`.

Ballots decide one change: of the network, or of its common state. Every statement names its ballots by 32 bytes,
`network`, so it counts in no others. For a network's end, these are the hash of its genesis.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Generic, Protocol, TypeAlias, TypeVar

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import STEP_MAX, Digest, PeerId, Signature, SigningRequest, Verify

_INTEGER = struct.Struct(">Q")

Signatures: TypeAlias = tuple[tuple[PeerId, Signature], ...]
"""(member, signature), strictly increasing."""


class Decidable(Protocol):
    """A change. Members vote on its digest."""

    @property
    def digest(self) -> Digest: ...


C = TypeVar("C", bound=Decidable)


def prepare(network: bytes, ballot: int, digest: Digest) -> SigningRequest:
    """The member prepares no other change in this ballot."""
    return _vote("prepare", network, ballot, digest)


def commit(network: bytes, ballot: int, digest: Digest) -> SigningRequest:
    """The member holds a `Prepared` of this change and ballot. It prepares another change only if shown a later one."""
    return _vote("commit", network, ballot, digest)


def _vote(phase: str, network: bytes, ballot: int, digest: Digest) -> SigningRequest:
    statement = b"p2pnode/%b/v1\0" % phase.encode() + network + _INTEGER.pack(ballot) + digest
    return SigningRequest(STEP_MAX, f"{phase} {ballot}", statement)


@dataclass(frozen=True, slots=True)
class Prepared(Generic[C]):
    """A quorum prepared this change in this ballot, so none prepared another one."""

    ballot: int
    change: C
    signatures: Signatures

    def holds(self, network: bytes, committee: Committee, verify: Verify) -> bool:
        request = prepare(network, self.ballot, self.change.digest)
        return all_signed(self.signatures, request, committee, verify)


# Messages.


@dataclass(frozen=True, slots=True)
class Wish:
    """member → all: I want to enter this ballot, or a later one."""

    ballot: int


@dataclass(frozen=True, slots=True)
class Renewal(Generic[C]):
    """leader → all: prepare again what a quorum prepared in an earlier ballot."""

    ballot: int
    prepared: Prepared[C]

    @property
    def change(self) -> C:
        return self.prepared.change

    def holds(self, network: bytes, committee: Committee, verify: Verify) -> bool:
        return self.prepared.ballot < self.ballot and self.prepared.holds(network, committee, verify)


@dataclass(frozen=True, slots=True)
class Prepare:
    """member → all: I prepare the change with this digest in this ballot."""

    ballot: int
    digest: Digest
    signature: Signature


@dataclass(frozen=True, slots=True)
class Commit(Generic[C]):
    """member → all: I commit to this change."""

    prepared: Prepared[C]
    signature: Signature


@dataclass(frozen=True, slots=True)
class Decision(Generic[C]):
    """member → all, and to each peer on a new link: a quorum committed to this change in this ballot.

    It proves the change to anyone who has the genesis: `verify_decision`.
    """

    ballot: int
    change: C
    signatures: Signatures


def verify_decision(decision: Decision[C], network: bytes, committee: Committee, verify: Verify) -> bool:
    """Whether a quorum decided so. No other decision of these ballots can hold, unless more than f members lie."""
    request = commit(network, decision.ballot, decision.change.digest)
    return all_signed(decision.signatures, request, committee, verify)


def all_signed(signatures: Signatures, request: SigningRequest, committee: Committee, verify: Verify) -> bool:
    """Whether an echo quorum signed one statement."""
    votes = [(member, request.statement, signature) for member, signature in signatures]
    return all_hold(votes, committee.echo_quorum, committee, verify)


def all_hold(
    votes: Sequence[tuple[PeerId, bytes, Signature]], quorum: int, committee: Committee, verify: Verify
) -> bool:
    """Whether so many different members signed, each its own statement."""
    signers = [member for member, _, _ in votes]
    return (
        quorum <= len(signers) <= committee.n
        and all(one < other for one, other in pairwise(signers))
        and signers[0] >= 0
        and signers[-1] < committee.n
        and all(verify(*vote) for vote in votes)
    )
