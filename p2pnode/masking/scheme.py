"""What all members derive from n, f, t and the model's size: the sets, the bounds, and the layout of a payload."""

import math
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, combinations, pairwise
from typing import ClassVar, NamedTuple

from p2pnode.config import shared_noise
from p2pnode.protocols.committee import (
    masked_members_min,
    masked_sum_min,
    masks_resist_byzantine,
    noisy_sum_min,
    proof_degree,
)
from p2pnode.updates.kernels import padded

SETS_MAX = 255
"""With more sets, a mask would be less than 40 bits longer than a usual entry."""

LOW_BYTES = 4
"""An entry of y or of a mask is stored as its low 32 bits, and the rest apart."""

USUAL_ENTRY = 256
"""The root mean square of the entries of an update as long as the bound."""

VOTES = 1024
"""Entries of x that hold the vote on the length."""

SLACK_MIN = 16
"""Taking the largest square nine times exhausts any number below 10²⁶."""

SEED_BYTES = COMMITMENT_BYTES = KEY_BYTES = COEFFICIENT_BYTES = 32
TAG_BYTES = 16


class Place(NamedTuple):
    """What a payload is for. Its commitments, boxes and masks are useless at any other place."""

    network: bytes
    round: int
    origin: int

    def __bytes__(self) -> bytes:
        assert len(self.network) == 32
        return self.network + struct.pack("<QI", self.round, self.origin)


class Part(NamedTuple):
    """Entries of x whose squared length is proven."""

    entries: slice
    squared_length: int


class Layout(NamedTuple):
    """Where the fields of a payload are."""

    format: slice
    trained: slice
    sender: slice
    commitments: slice
    boxes: slice
    proofs: slice
    low: slice
    high: slice


@dataclass(frozen=True)
class Scheme:
    """n members, of which f may break the protocol and t may collude, with updates of `length` parameters.

    Raises:
        ValueError: if the specification does not cover these numbers.
    """

    n: int
    f: int
    t: int
    length: int

    format: ClassVar[int] = 1
    entry_bits: ClassVar[int] = 56

    def __post_init__(self) -> None:
        if self.t < 1 or self.f < 0 or self.n < masked_members_min(self.f, self.t):
            raise ValueError(f"{self}: masks need t ≥ 1, n ≥ 2f+2t+1 and n ≥ 3f+t")
        if math.comb(self.n, self.t) > SETS_MAX:
            raise ValueError(f"{self}: there are more than {SETS_MAX} sets of t members")
        if self.length < 1 or self.n * self.radius >= 2**31:
            raise ValueError(f"{self}: the model must have parameters, and its sums must fit into 32 bits")

    @cached_property
    def sets(self) -> tuple[tuple[int, ...], ...]:
        """All sets T. Elsewhere, a set is its index here."""
        return tuple(combinations(range(self.n), self.t))

    def held_by(self, member: int) -> list[int]:
        """The sets whose seeds a member may know."""
        return [index for index, members in enumerate(self.sets) if member not in members]

    def lacked_by(self, member: int) -> list[int]:
        """The sets whose seeds a member must never know, and whose pieces it fetches."""
        return [index for index, members in enumerate(self.sets) if member in members]

    @property
    def least_summed(self) -> int:
        """The fewest updates in a sum: two that no colluder knows, and an honest one."""
        return masked_sum_min(self.f, self.t)

    @property
    def high_bytes(self) -> int:
        """Of an entry: a multiple of three."""
        return self.entry_bits // 8 - LOW_BYTES

    @property
    def mask_bits(self) -> int:
        """b: as many as let every honest y fit."""
        return self.entry_bits - len(self.sets).bit_length()

    @property
    def radius(self) -> int:
        """B, the bound in integer units."""
        return USUAL_ENTRY * (math.isqrt(self.length - 1) + 1)

    @property
    def update(self) -> slice:
        """The update's entries in x. The vote is before them, the slack behind."""
        return slice(VOTES, VOTES + self.length)

    @property
    def entries(self) -> int:
        """m, the entries of x."""
        return padded(self.update.stop + SLACK_MIN)

    @property
    def parts(self) -> tuple[Part, Part]:
        """The vote, and the update with its slack."""
        return Part(slice(0, VOTES), 1), Part(slice(VOTES, self.entries), self.radius**2)

    @property
    def box_bytes(self) -> int:
        return SEED_BYTES * math.comb(self.n - 1, self.t) + TAG_BYTES

    @cached_property
    def layout(self) -> Layout:
        proofs = len(self.parts) * proof_degree(self.t) * COEFFICIENT_BYTES
        head = 1, 1, KEY_BYTES, COMMITMENT_BYTES * len(self.sets), self.n * self.box_bytes, proofs
        ends = accumulate((*head, LOW_BYTES * self.entries, self.high_bytes * self.entries), initial=0)
        return Layout(*(slice(*pair) for pair in pairwise(ends)))

    @property
    def nbytes(self) -> int:
        """Of a payload."""
        return int(self.layout.high.stop)

    @property
    def piece_bytes(self) -> int:
        return LOW_BYTES * int(self.update.stop)

    @property
    def sealed_bytes_max(self) -> int:
        """Of an answer to a request for seeds."""
        return KEY_BYTES + (1 + SEED_BYTES) * math.comb(self.n - 1, self.t) + TAG_BYTES


@dataclass(frozen=True)
class NoisyScheme(Scheme):
    """With shared noise, x has a gradient and a share of noise, each with its slack, and no vote.

    Raises:
        ConfigError: if the model is too large.
    """

    terms: shared_noise.Noise

    format: ClassVar[int] = 2
    entry_bits: ClassVar[int] = shared_noise.ENTRY_BITS

    def __post_init__(self) -> None:
        super().__post_init__()
        if not masks_resist_byzantine(self.f, self.t):
            raise ValueError(f"{self}: shared noise needs t ≥ f")
        self.shares.require_unit()

    @cached_property
    def shares(self) -> shared_noise.Shares:
        return shared_noise.Shares(self.n, self.f, self.t, self.length, self.terms)

    @property
    def least_summed(self) -> int:
        """A whole decision: fewer would lack noise."""
        return noisy_sum_min(self.n, self.f)

    @property
    def update(self) -> slice:
        return slice(0, self.length)

    @property
    def noise(self) -> slice:
        return slice(self.entries // 2, self.entries // 2 + self.length)

    @property
    def entries(self) -> int:
        return 2 * padded(self.length + SLACK_MIN)

    @property
    def parts(self) -> tuple[Part, Part]:
        (gradient, noise), half = self.shares.radii, self.entries // 2
        return Part(slice(0, half), gradient**2), Part(slice(half, self.entries), noise**2)


def chunks(entries: slice, size: int) -> Iterator[slice]:
    """These entries, so many at a time."""
    return (slice(start, min(start + size, entries.stop)) for start in range(entries.start, entries.stop, size))
