"""Defines the parameters of secure aggregation: the sets of members, the bounds on updates, and the layout of a
payload.

Every member derives them alike from the model's size, the number n of members, and the numbers f and t of those that
may be Byzantine or may collude. The package's docstring introduces the symbols x, y and T.
"""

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
"""The most sets of t members, C(n, t), that secure aggregation allows. Each set needs a mask of its own.

The masks must add up within an entry's bits. With more sets, a mask would be less than 40 bits longer than a usual
entry of an update.
"""

LOW_BYTES = 4
"""The number of bytes in the low part of an entry of a masked vector or of a mask.

These low 32 bits are stored apart from the higher bits. Opening a sum needs only the low parts.
"""

USUAL_ENTRY = 256
"""The root mean square of an update's entries after it is scaled to integers, if the update is as long as the bound
allows.
"""

VOTES = 1024
"""The number of entries at the start of a masked vector that hold the sender's one-hot vote on its update's length."""

SLACK_MIN = 16
"""The fewest entries that are reserved for the slack: integers that fill a vector's squared norm up to an exact value.

The slack is built by taking the largest possible square again and again. Nine such steps exhaust any number below 10²⁶.
"""

SEED_BYTES = COMMITMENT_BYTES = KEY_BYTES = COEFFICIENT_BYTES = 32
TAG_BYTES = 16


class Place(NamedTuple):
    """The network, round and sender for which a masked update is made.

    The place enters every derivation of a commitment, a mask or a nonce. So a payload's commitments, encrypted seeds
    and masks are useless if they are copied to any other place.

    Args:
        network: the network's digest, of 32 bytes.
        round: the number of the round.
        origin: the sender's index among the members.
    """

    network: bytes
    round: int
    origin: int

    def __bytes__(self) -> bytes:
        assert len(self.network) == 32
        return self.network + struct.pack("<QI", self.round, self.origin)


class Part(NamedTuple):
    """A range of entries of the integer vector x that a sender masks, with the exact squared norm that its sender
    proves for them.
    """

    entries: slice
    squared_length: int


class Layout(NamedTuple):
    """The byte range of each field in the payload of a masked update.

    Args:
        format: the number of the payload's format.
        trained: the byte in which the sender states whether it trained.
        sender: the sender's one-time public key.
        commitments: a commitment to each seed.
        boxes: for each member, the seeds that it may know, encrypted.
        proofs: the coefficients of the two polynomials that prove the squared norms.
        low: the low 32 bits of each masked entry.
        high: the higher bits of each masked entry.
    """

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
    """The parameters of secure aggregation for one network and model: the sets of members, the bounds and the sizes.

    Args:
        n: the number of members.
        f: the number of members that may break the protocol.
        t: the number of members that may pool what they know, without being able to read an update.
        length: the number d of parameters in an update.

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
        # n ≥ 2f+2t+1 lets the n−f honest members alone give the f+2t+1 signatures that certify a payload's proofs.
        # n ≥ 3f+t leaves f+1 honest members outside each set to vouch for its piece, even if f−1 skip the round.
        if self.t < 1 or self.f < 0 or self.n < masked_members_min(self.f, self.t):
            raise ValueError(f"{self}: masks need t ≥ 1, n ≥ 2f+2t+1 and n ≥ 3f+t")
        if math.comb(self.n, self.t) > SETS_MAX:
            raise ValueError(f"{self}: there are more than {SETS_MAX} sets of t members")
        # The sum is opened modulo 2³², so it is exact only if n updates of full length fit into a signed word.
        if self.length < 1 or self.n * self.radius >= 2**31:
            raise ValueError(f"{self}: the model must have parameters, and its sums must fit into 32 bits")

    @cached_property
    def sets(self) -> tuple[tuple[int, ...], ...]:
        """All sets of t members, in lexicographic order. Each has one seed and one mask in every payload.

        Other code names a set by its index in this tuple.
        """
        return tuple(combinations(range(self.n), self.t))

    def held_by(self, member: int) -> list[int]:
        """Returns the indices of the sets whose mask seeds a member may know: the sets that do not contain the
        member.
        """
        return [index for index, members in enumerate(self.sets) if member not in members]

    def lacked_by(self, member: int) -> list[int]:
        """Returns the indices of the sets that contain a member, and whose mask seeds it must therefore never know.

        To open a sum, the member fetches each such set's sum of masks, called its piece, from its peers.
        """
        return [index for index, members in enumerate(self.sets) if member in members]

    @property
    def least_summed(self) -> int:
        """The fewest masked updates whose sum may be opened, max(t+2, f+1).

        So many updates include two that none of t colluding members knows, and at least one honest update.
        """
        return masked_sum_min(self.f, self.t)

    @property
    def high_bytes(self) -> int:
        """The number of bytes that store the bits of a masked entry above its low 32. It is a multiple of three."""
        return self.entry_bits // 8 - LOW_BYTES

    @property
    def mask_bits(self) -> int:
        """The number of bits b in each entry of a mask.

        It is as large as possible while an honest update minus the masks of all sets still fits into `entry_bits`.
        """
        return self.entry_bits - len(self.sets).bit_length()

    @property
    def radius(self) -> int:
        """The bound B on the Euclidean norm of an update after it is scaled to integers. It is 256·⌈√d⌉ for d
        parameters.
        """
        return USUAL_ENTRY * (math.isqrt(self.length - 1) + 1)

    @property
    def update(self) -> slice:
        """The range of entries that holds the update itself in the integer vector x that a sender masks.

        The vote on the update's length comes before this range, and the slack after it.
        """
        return slice(VOTES, VOTES + self.length)

    @property
    def entries(self) -> int:
        """The number of entries in the integer vector x that a sender masks: vote, update and slack, padded to whole
        blocks.
        """
        return padded(self.update.stop + SLACK_MIN)

    @property
    def parts(self) -> tuple[Part, Part]:
        """The two parts of the integer vector x whose squared norms the sender proves.

        The first is the one-hot vote on the length, with the squared norm 1. The second is the update with its slack,
        with the squared norm `radius`².
        """
        return Part(slice(0, VOTES), 1), Part(slice(VOTES, self.entries), self.radius**2)

    @property
    def box_bytes(self) -> int:
        """The size, in bytes, of the encrypted box in which a payload carries the mask seeds for one member."""
        return SEED_BYTES * math.comb(self.n - 1, self.t) + TAG_BYTES

    @cached_property
    def layout(self) -> Layout:
        """The byte range of each field in the payload of a masked update."""
        proofs = len(self.parts) * proof_degree(self.t) * COEFFICIENT_BYTES
        head = 1, 1, KEY_BYTES, COMMITMENT_BYTES * len(self.sets), self.n * self.box_bytes, proofs
        ends = accumulate((*head, LOW_BYTES * self.entries, self.high_bytes * self.entries), initial=0)
        return Layout(*(slice(*pair) for pair in pairwise(ends)))

    @property
    def nbytes(self) -> int:
        """The size, in bytes, of the whole payload of one masked update."""
        return int(self.layout.high.stop)

    @property
    def piece_bytes(self) -> int:
        """The size, in bytes, of a piece: one set's masks, added up over a round's updates, which members exchange to
        open the sum.
        """
        return LOW_BYTES * int(self.update.stop)

    @property
    def sealed_bytes_max(self) -> int:
        """The largest size, in bytes, of the encrypted answer to a member that asks for the mask seeds of one
        payload.
        """
        return KEY_BYTES + (1 + SEED_BYTES) * math.comb(self.n - 1, self.t) + TAG_BYTES


@dataclass(frozen=True)
class NoisyScheme(Scheme):
    """The parameters of secure aggregation with shared noise, where each member adds a share of the noise for
    differential privacy.

    The integer vector x that a sender masks has two halves: a gradient and a share of noise, each followed by slack
    that fills its squared norm up to an exact value. It has no vote on the length.

    Args:
        terms: the genesis' settings of the noise. The other arguments are those of `Scheme`.

    Raises:
        ValueError: if the specification does not cover n, f and t. It needs t ≥ f.
        ConfigError: if the model is too large for the integers and their masks.
    """

    terms: shared_noise.Noise

    format: ClassVar[int] = 2
    entry_bits: ClassVar[int] = shared_noise.ENTRY_BITS

    def __post_init__(self) -> None:
        super().__post_init__()
        # The Byzantine members must together lack a seed, or they could compute the coin and aim their noise.
        if not masks_resist_byzantine(self.f, self.t):
            raise ValueError(f"{self}: shared noise needs t ≥ f")
        self.shares.require_unit()

    @cached_property
    def shares(self) -> shared_noise.Shares:
        """The sizes of one member's gradient and share of noise in integer units: their bounds, and the noise's
        deviation.
        """
        return shared_noise.Shares(self.n, self.f, self.t, self.length, self.terms)

    @property
    def least_summed(self) -> int:
        """The fewest masked updates whose sum may be opened with shared noise: n−f, the least that a round decides on.

        A sum of fewer updates would hold too little noise for the privacy guarantee.
        """
        return noisy_sum_min(self.n, self.f)

    @property
    def update(self) -> slice:
        return slice(0, self.length)

    @property
    def noise(self) -> slice:
        """The range of entries that holds the sender's share of noise in the integer vector x that a sender masks."""
        return slice(self.entries // 2, self.entries // 2 + self.length)

    @property
    def entries(self) -> int:
        return 2 * padded(self.length + SLACK_MIN)

    @property
    def parts(self) -> tuple[Part, Part]:
        (gradient, noise), half = self.shares.radii, self.entries // 2
        return Part(slice(0, half), gradient**2), Part(slice(half, self.entries), noise**2)


def chunks(entries: slice, size: int) -> Iterator[slice]:
    """Returns consecutive slices of `size` entries that cover the range `entries`. The last may be shorter."""
    return (slice(start, min(start + size, entries.stop)) for start in range(entries.start, entries.stop, size))
