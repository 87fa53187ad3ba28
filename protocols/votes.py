"""Defines the statements that members sign, and the messages that they send, in `p2pnode.protocols.ballots`.

Ballots decide one change: of the network, or of its common state. Every statement names its consensus instance by 32
bytes, the argument `network`, so it counts in no other instance. For a reconfiguration, these bytes are the hash of the
genesis.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import STEP_MAX, Digest, PeerId, Signature, SigningRequest, Verify

_INTEGER = struct.Struct(">Q")

type Signatures = tuple[tuple[PeerId, Signature], ...]
"""Pairs of a member and its signature, in strictly increasing order of the members, so that none counts twice."""


class Decidable(Protocol):
    """The interface of a value that ballots can decide. Members vote on its digest."""

    @property
    def digest(self) -> Digest: ...


def prepare(network: bytes, ballot: int, digest: Digest) -> SigningRequest:
    """Returns the statement of a prepare vote, for signing or verifying.

    By it, a member supports the change with this digest, and promises to prepare no other change in this ballot.
    """
    return _vote("prepare", network, ballot, digest)


def commit(network: bytes, ballot: int, digest: Digest) -> SigningRequest:
    """Returns the statement of a commit vote, for signing or verifying.

    By it, a member says that it holds a quorum's prepares (`Prepared`) for the change with this digest in this ballot.
    It promises to prepare another change only if it is shown such a proof from a later ballot.
    """
    return _vote("commit", network, ballot, digest)


def _vote(phase: str, network: bytes, ballot: int, digest: Digest) -> SigningRequest:
    statement = b"p2pnode/%b/v1\0" % phase.encode() + network + _INTEGER.pack(ballot) + digest
    # The key names the phase and the ballot, so the signer refuses a second, different vote there. The step is the last
    # possible one, so the signer never forgets the vote. A round replaces it by its own step.
    return SigningRequest(STEP_MAX, f"{phase} {ballot}", statement)


@dataclass(frozen=True, slots=True)
class Prepared[C: Decidable]:
    """The proof that a quorum voted to prepare this change in this ballot. No other change of that ballot has one."""

    ballot: int
    change: C
    signatures: Signatures

    def holds(self, network: bytes, committee: Committee, verify: Verify) -> bool:
        """Returns whether an echo quorum has validly signed a prepare vote for this change in this ballot."""
        request = prepare(network, self.ballot, self.change.digest)
        return all_signed(self.signatures, request, committee, verify)


# The following classes are the messages.


@dataclass(frozen=True, slots=True)
class Wish:
    """The message by which a member tells all others that it wants to enter this ballot, or a later one."""

    ballot: int


@dataclass(frozen=True, slots=True)
class Renewal[C: Decidable]:
    """The offer by which a leader asks all members to prepare again what a quorum prepared in an earlier ballot."""

    ballot: int
    prepared: Prepared[C]

    @property
    def change(self) -> C:
        return self.prepared.change

    def holds(self, network: bytes, committee: Committee, verify: Verify) -> bool:
        """Returns whether the attached proof of a quorum's prepares is valid, and from a ballot before this offer's."""
        return self.prepared.ballot < self.ballot and self.prepared.holds(network, committee, verify)


@dataclass(frozen=True, slots=True)
class Prepare:
    """A member's first vote in a ballot, sent to all others: it supports the offered change, which has this digest."""

    ballot: int
    digest: Digest
    signature: Signature


@dataclass(frozen=True, slots=True)
class Commit[C: Decidable]:
    """A member's second vote in a ballot, sent to all others: it has locked the change that a quorum prepared.

    The message carries that quorum's proof, so that the next leader learns of the lock.
    """

    prepared: Prepared[C]
    signature: Signature


@dataclass(frozen=True, slots=True)
class Decision[C: Decidable]:
    """The proof that a change is decided: the commit votes of a quorum for this change in this ballot.

    A member sends it to all others, and to each peer on a new link. Anyone who has the genesis can check it with
    `verify_decision`.
    """

    ballot: int
    change: C
    signatures: Signatures


def verify_decision[C: Decidable](decision: Decision[C], network: bytes, committee: Committee, verify: Verify) -> bool:
    """Returns whether an echo quorum has validly signed commit votes for the decision's change and ballot.

    No decision for another change can pass this check under the same `network`, unless more than f members are
    Byzantine.
    """
    request = commit(network, decision.ballot, decision.change.digest)
    return all_signed(decision.signatures, request, committee, verify)


def all_signed(signatures: Signatures, request: SigningRequest, committee: Committee, verify: Verify) -> bool:
    """Returns whether `signatures` are all valid for the request's statement, and come from at least an echo quorum."""
    votes = [(member, request.statement, signature) for member, signature in signatures]
    return all_hold(votes, committee.echo_quorum, committee, verify)


def all_hold(
    votes: Sequence[tuple[PeerId, bytes, Signature]], quorum: int, committee: Committee, verify: Verify
) -> bool:
    """Returns whether at least `quorum` different members signed, and every signature is valid.

    Each vote is a triple of a member, its own statement, and its signature. The members must be in increasing order.
    """
    # A strictly increasing order proves that no member counts twice. The cheap checks come before the signatures.
    signers = [member for member, _, _ in votes]
    return (
        quorum <= len(signers) <= committee.n
        and all(one < other for one, other in pairwise(signers))
        and signers[0] >= 0
        and signers[-1] < committee.n
        and all(verify(*vote) for vote in votes)
    )
