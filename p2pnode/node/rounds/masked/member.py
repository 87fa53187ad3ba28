"""One member's keys for the masked rounds of a network."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self

from p2pnode.config.genesis import Genesis
from p2pnode.config.keys import NodeKey
from p2pnode.config.recipe import Recipe
from p2pnode.masking.origin import mask
from p2pnode.masking.payload import Payload
from p2pnode.masking.rounding import rounded
from p2pnode.masking.scheme import Place, Scheme
from p2pnode.masking.seeds import Random
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.vectors import Vector


def scheme_of(recipe: Recipe, committee: Committee, length: int) -> Scheme | None:
    """For a model of `length` exchanged parameters. None if the recipe has no masks."""
    return Scheme(committee.n, committee.f, recipe.collusion, length) if recipe.collusion else None


@dataclass(frozen=True)
class MaskingMember:
    """Indices and keys are those of this one network. After a change of members, a node has a new such object.

    Args:
        secret, public_keys: Ed25519.
        random: only a simulation passes its own.
    """

    scheme: Scheme
    network: bytes
    me: PeerId
    secret: bytes = field(repr=False)
    public_keys: Sequence[bytes]
    random: Random = os.urandom

    @classmethod
    def of(cls, genesis: Genesis, me: PeerId, key: NodeKey, length: int) -> Self | None:
        """None if the network has no masks."""
        if (scheme := scheme_of(genesis.resolved_recipe, genesis.committee, length)) is None:
            return None
        keys = [bytes.fromhex(member.public_key) for member in genesis.members]
        return cls(scheme, genesis.network, me, key.private_bytes, keys)

    def place(self, step: int, origin: PeerId) -> Place:
        return Place(self.network, step, origin)

    def masked(self, step: int, update: Vector, bound: float) -> Bytes:
        """The member's payload for a finite update, under fresh masks. With an update of zeros it abstains."""
        x = rounded(self.scheme, update, bound, self.random)
        return mask(self.scheme, self.place(step, self.me), x, self.public_keys, random=self.random)

    def parse(self, step: int, origin: PeerId, update: Bytes) -> Payload | None:
        """The payload with which an update begins; None if it is malformed."""
        return Payload.parse(self.scheme, self.place(step, origin), update[: self.scheme.nbytes])

    def is_well_formed(self, update: Bytes) -> bool:
        """The answer is the same for every member, round and origin."""
        return self.parse(0, self.me, update) is not None
