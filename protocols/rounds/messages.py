"""What members sign and send in rounds. Every statement names its network and round, so it counts in no other."""

import struct
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from itertools import pairwise
from typing import TypeAlias

from p2pnode.protocols.ballots import Vote
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import Certificate, Echo, Proposal, UncertifiedHeader
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Signature, SigningRequest, Slot, Verify
from p2pnode.protocols.votes import Signatures, all_hold, all_signed

BYTES = 5
"""Wire code in the header of an update: bytes, whose meaning the protocol does not know."""

PREFIX_BYTES = DIGEST_BYTES
"""On the wire, an update begins with the digest of its base state, and a state with the name of its round."""

Members: TypeAlias = tuple[PeerId, ...]


def round_name(network: bytes, slot: Slot) -> bytes:
    """The 32 bytes that name a round of a network."""
    return sha256(b"p2pnode/round/v1\0" + network + struct.pack(">QB", slot.step, slot.exchange)).digest()


def listing(name: bytes, origins: Members) -> SigningRequest:
    """The member holds certificates of these updates. Not exclusive: after a crash, it may hold others."""
    digest = sha256(struct.pack(f">{len(origins)}H", *origins)).digest()
    return SigningRequest(0, f"list {digest.hex()}", b"p2pnode/list/v1\0" + name + digest, exclusive=False)


def seal(network: bytes, steps: int, model: Digest) -> SigningRequest:
    """The network ended after so many steps with this model."""
    return SigningRequest(steps, "seal", b"p2pnode/model/v1\0" + network + struct.pack(">Q", steps) + model)


def is_list(origins: Members, committee: Committee) -> bool:
    """Whether these are at least n−f members, strictly increasing."""
    ordered = all(one < other for one, other in pairwise((-1, *origins, committee.n)))
    return ordered and len(origins) >= committee.gather_quorum


@dataclass(frozen=True)
class Choice:
    """What a round decides: its base state, and the updates that count, in the order of their origins."""

    base: Digest
    updates: tuple[tuple[PeerId, Digest], ...]

    @property
    def origins(self) -> Members:
        return tuple(origin for origin, _ in self.updates)

    @cached_property
    def digest(self) -> Digest:
        return sha256(self.base + b"".join(origin.to_bytes(2) + update for origin, update in self.updates)).digest()


@dataclass(frozen=True, slots=True)
class Vouch:
    """member → all: I am in this round, with this state. On one link, each has a higher `serial` than the last."""

    state: Digest
    serial: int


@dataclass(frozen=True, slots=True)
class Listing:
    """member → all: I hold certificates of the updates of these members, and wait for no others."""

    origins: Members
    signature: Signature


@dataclass(frozen=True, slots=True)
class Missing:
    """member → peer: send me the certificates of these members, which you listed or offered."""

    origins: Members


@dataclass(frozen=True, slots=True)
class UnionOffer:
    """leader → all: prepare the union of these lists: (member, origins, signature) of n−f members, increasing."""

    ballot: int
    change: Choice
    lists: tuple[tuple[PeerId, Members, Signature], ...]

    def holds(self, name: bytes, committee: Committee, verify: Verify) -> bool:
        signed = [(member, listing(name, origins).statement, signature) for member, origins, signature in self.lists]
        return (
            all(is_list(origins, committee) for _, origins, _ in self.lists)
            and self.change.origins == tuple(sorted({one for _, origins, _ in self.lists for one in origins}))
            and all_hold(signed, committee.gather_quorum, committee, verify)
        )


@dataclass(frozen=True, slots=True)
class Fetch:
    """member → peer: send me this update or state, from byte `offset` on."""

    digest: Digest
    offset: int = 0


@dataclass(frozen=True, slots=True)
class Lacks:
    """peer → member: I will not send what you asked for."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class Seal:
    """member → all: this is the final model."""

    model: Digest
    signature: Signature


@dataclass(frozen=True, slots=True)
class ModelCertificate:
    """member → all: a quorum signed this final model. It convinces anyone who has the genesis."""

    model: Digest
    signatures: Signatures

    def holds(self, network: bytes, steps: int, committee: Committee, verify: Verify) -> bool:
        return all_signed(self.signatures, seal(network, steps, self.model), committee, verify)


@dataclass(frozen=True, slots=True)
class WantSeeds:
    """member → all: the origin of this masked update gave me false seeds."""

    origin: PeerId
    update: Digest


@dataclass(frozen=True, slots=True)
class Seeds:
    """peer → member: the seeds of this origin's update that we both may know, encrypted for you."""

    origin: PeerId
    sealed: bytes


@dataclass(frozen=True, slots=True)
class Pieces:
    """member → all: the digest of the summed masks of each set of members without me, in the order of the sets."""

    digests: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class CoinShares:
    """member → all: the share of the coin of each set of members without me, in the order of the sets."""

    shares: tuple[Digest, ...]


Unmask: TypeAlias = WantSeeds | Seeds | CoinShares | Pieces
Broadcasting: TypeAlias = Proposal | Echo | Certificate | UncertifiedHeader
Choosing: TypeAlias = Listing | Missing | UnionOffer | Vote[Choice]
Body: TypeAlias = Vouch | Broadcasting | Choosing | Fetch | Lacks | Seal | ModelCertificate | Unmask


@dataclass(frozen=True, slots=True)
class RoundMessage:
    """A message about one round."""

    slot: Slot
    body: Body
