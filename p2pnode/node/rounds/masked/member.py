"""One member's keys for the masked rounds of a network."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Genesis, Training
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.recipe import Recipe
from p2pnode.config.shared_noise import ENTRY_DEVIATIONS, Noise
from p2pnode.masking.origin import mask
from p2pnode.masking.payload import Payload
from p2pnode.masking.rounding import rounded, with_noise
from p2pnode.masking.scheme import KEY_BYTES, NoisyScheme, Place, Scheme
from p2pnode.masking.seeds import Random
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.training.differential_privacy.gaussian import normals
from p2pnode.updates.codecs.codec import Bytes

UNTRAINED = Noise(multiplier=1.0, reach=4.0, failure=1.0)
"""For plans and simulations that train nothing. No number of bytes depends on it."""


def scheme_of(recipe: Recipe, committee: Committee, length: int, training: Training | None = None) -> Scheme | None:
    """For a model of `length` exchanged parameters. None if the recipe has no masks.

    Raises:
        ConfigError: if the model is too large for shared noise.
    """
    sizes = committee.n, committee.f, recipe.collusion, length
    if recipe.shares_noise:
        return NoisyScheme(*sizes, UNTRAINED if training is None else training.noise)
    return Scheme(*sizes) if recipe.collusion else None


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
        if (scheme := scheme_of(genesis.resolved_recipe, genesis.committee, length, genesis.training)) is None:
            return None
        keys = [bytes.fromhex(member.public_key) for member in genesis.members]
        return cls(scheme, genesis.network, me, key.private_bytes, keys)

    def place(self, step: int, origin: PeerId) -> Place:
        return Place(self.network, step, origin)

    def masked(self, step: int, update: Vector, bound: float, out: Bytes | None = None) -> Bytes:
        """The member's payload for a finite update, under fresh masks. With an update of zeros it abstains."""
        x = self.integers(update, bound)
        return mask(self.scheme, self.place(step, self.me), x, self.public_keys, random=self.random, out=out)

    def integers(self, update: Vector, bound: float) -> NDArray[np.int32]:
        """x. With shared noise it has a fresh share, also if the update is zero."""
        if isinstance(self.scheme, NoisyScheme):
            return with_noise(self.scheme, update, _share_of_noise(self.scheme, self.random))
        return rounded(self.scheme, update, bound, self.random)

    def parse(self, step: int, origin: PeerId, update: Bytes) -> Payload | None:
        """The payload with which an update begins; None if it is malformed."""
        return Payload.parse(self.scheme, self.place(step, origin), update[: self.scheme.nbytes])

    def is_well_formed(self, update: Bytes) -> bool:
        """The answer is the same for every member, round and origin."""
        return self.parse(0, self.me, update) is not None


def _share_of_noise(scheme: NoisyScheme, random: Random) -> NDArray[np.int32]:
    deviation, (_, radius) = scheme.shares.deviation, scheme.shares.radii
    while True:  # once, but for a chance of e⁻⁴⁹
        drawn = np.rint(deviation * normals(blake3(key=random(KEY_BYTES)), 0, scheme.length)).astype(np.int64)
        if abs(drawn).max() <= ENTRY_DEVIATIONS * deviation and drawn @ drawn <= radius**2:
            return drawn.astype(np.int32)
