"""Defines the statements that members sign, and the messages that they send, in the rounds of `consensus`.

Every statement names its network and round, so it counts in no other one.
"""

import struct
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from itertools import pairwise

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import Certificate, Echo, Proposal, UncertifiedHeader
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Signature, SigningRequest, Slot, Verify
from p2pnode.protocols.votes import Commit, Decision, Prepare, Renewal, Signatures, Wish, all_hold, all_signed

BYTES = 5
"""The element type in the header of an update: plain bytes, whose meaning the protocol does not know."""

PREFIX_BYTES = DIGEST_BYTES
"""The length in bytes of the prefix that an update or a state has on the wire.

An update begins with the digest of the state from which it was computed, and a state with the name of its round.
"""

type Members = tuple[PeerId, ...]


def round_name(network: bytes, slot: Slot) -> bytes:
    """Returns the 32 bytes that identify one round of one network in signed statements."""
    return sha256(b"p2pnode/round/v1\0" + network + struct.pack(">QB", slot.step, slot.exchange)).digest()


def listing(name: bytes, origins: Members) -> SigningRequest:
    """Returns the statement by which a member says that it holds certificates for the updates of these origins.

    `name` identifies the round. A member may sign several lists in a round, because it may hold other certificates
    after a crash.
    """
    digest = sha256(struct.pack(f">{len(origins)}H", *origins)).digest()
    return SigningRequest(0, f"list {digest.hex()}", b"p2pnode/list/v1\0" + name + digest, exclusive=False)


def seal(network: bytes, steps: int, model: Digest) -> SigningRequest:
    """Returns the statement by which a member confirms that the network ended after `steps` steps with this model."""
    return SigningRequest(steps, "seal", b"p2pnode/model/v1\0" + network + struct.pack(">Q", steps) + model)


def is_list(origins: Members, committee: Committee) -> bool:
    """Returns whether `origins` is a well-formed list: at least n−f members, in strictly increasing order."""
    ordered = all(one < other for one, other in pairwise((-1, *origins, committee.n)))
    return ordered and len(origins) >= committee.gather_quorum


@dataclass(frozen=True)
class Choice:
    """The value that a round decides: the state from which it starts, and the updates that count.

    `base` is the state's digest. `updates` has pairs of origin and digest, in the order of the origins.
    """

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
    """The message by which a member tells its peers that it is in this round, and holds the state with this digest.

    On one link, each such message has a higher `serial` than the last, so that the receiver can drop outdated ones.
    """

    state: Digest
    serial: int


@dataclass(frozen=True, slots=True)
class Begin:
    """The message by which a member tells all others that it waits no longer for peers that are still starting."""


@dataclass(frozen=True, slots=True)
class Listing:
    """A member's signed list of the origins for whose updates it holds certificates.

    The member sends it to all others when it waits for no more updates in this round.
    """

    origins: Members
    signature: Signature


@dataclass(frozen=True, slots=True)
class Missing:
    """The message that asks a peer for the certificates of these origins' updates, which the peer listed or offered."""

    origins: Members


@dataclass(frozen=True, slots=True)
class UnionOffer:
    """A leader's proposal, sent to all members, that a round counts every update in any of the attached lists.

    `lists` has (member, origins, signature) for at least n−f members, in increasing order. They prove that the leader
    has omitted no update that f+1 honest members listed.
    """

    ballot: int
    change: Choice
    lists: tuple[tuple[PeerId, Members, Signature], ...]

    def holds(self, name: bytes, committee: Committee, verify: Verify) -> bool:
        """Returns whether the offer has valid signed lists of n−f members, and its origins are exactly their union."""
        signed = [(member, listing(name, origins).statement, signature) for member, origins, signature in self.lists]
        return (
            all(is_list(origins, committee) for _, origins, _ in self.lists)
            and self.change.origins == tuple(sorted({one for _, origins, _ in self.lists for one in origins}))
            and all_hold(signed, committee.gather_quorum, committee, verify)
        )


@dataclass(frozen=True, slots=True)
class Fetch:
    """The message that asks a peer to send the update, state or sum of masks with this digest,
    from byte `offset` on.
    """

    digest: Digest
    offset: int = 0


@dataclass(frozen=True, slots=True)
class Lacks:
    """The message by which a peer answers a `Fetch` when it will not send the bytes with this digest."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class Seal:
    """A member's signature on the digest of the final model, which it sends to all others."""

    model: Digest
    signature: Signature


@dataclass(frozen=True, slots=True)
class ModelCertificate:
    """A quorum's signatures on the digest of the final model.

    A member sends it to all others. It convinces anyone who has the genesis.
    """

    model: Digest
    signatures: Signatures

    def holds(self, network: bytes, steps: int, committee: Committee, verify: Verify) -> bool:
        """Returns whether an echo quorum has validly signed that this network ended after `steps` with this model."""
        return all_signed(self.signatures, seal(network, steps, self.model), committee, verify)


@dataclass(frozen=True, slots=True)
class WantSeeds:
    """The message that asks all peers for the seeds of an update's masks,
    because its origin gave the sender false ones.
    """

    origin: PeerId
    update: Digest


@dataclass(frozen=True, slots=True)
class Seeds:
    """The answer to `WantSeeds`: those seeds of `origin`'s masks that both sender and receiver may know.

    They are encrypted for the receiver.
    """

    origin: PeerId
    sealed: bytes


@dataclass(frozen=True, slots=True)
class Pieces:
    """The message by which a member tells all others the digests of the sums of masks that it has computed.

    It has one digest for each set of t members that does not contain the sender, in the order of the sets.
    """

    digests: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class CoinShares:
    """The message by which a member reveals its shares of the common coin, the random value that shared noise needs.

    It has one share for each set of t members that does not contain the sender, in the order of the sets.
    """

    shares: tuple[Digest, ...]


Unmask = WantSeeds | Seeds | CoinShares | Pieces
Broadcasting = Proposal | Echo | Certificate | UncertifiedHeader
Choosing = Listing | Missing | UnionOffer | Wish | Renewal[Choice] | Prepare | Commit[Choice] | Decision[Choice]
Body = Vouch | Begin | Broadcasting | Choosing | Fetch | Lacks | Seal | ModelCertificate | Unmask


@dataclass(frozen=True, slots=True)
class RoundMessage:
    """A message between members, `body`, together with the round to which it belongs."""

    slot: Slot
    body: Body
