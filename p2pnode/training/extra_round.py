"""A round before or after the training, in which a network agrees on a result such as the scales of its data."""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Protocol


class ExtraRound(Protocol):
    """One node's part in the opening or the closing round. The protocol knows only the lengths of these bytes."""

    @property
    def length(self) -> int:
        """Bytes of every member's payload."""

    @property
    def result_length(self) -> int:
        """Bytes of the result."""

    def propose(self) -> bytes:
        """This node's payload."""

    def combine(self, payloads: Sequence[bytes], f: int) -> bytes:
        """The result, the same bits on every machine. Up to f of the payloads may hold any bytes."""

    def apply(self, result: bytes) -> None:
        """Use the result. A node calls this before its first local step, in every process; a repeat changes nothing."""


class Joined:
    """Several openings in one round: their payloads and their results follow each other."""

    def __init__(self, parts: Sequence[ExtraRound]) -> None:
        self.parts = tuple(parts)
        self.length, self.result_length = sum(one.length for one in parts), sum(one.result_length for one in parts)

    def propose(self) -> bytes:
        return b"".join(part.propose() for part in self.parts)

    def combine(self, payloads: Sequence[bytes], f: int) -> bytes:
        places = zip(self.parts, _slices([part.length for part in self.parts]), strict=True)
        return b"".join(part.combine([payload[place] for payload in payloads], f) for part, place in places)

    def apply(self, result: bytes) -> None:
        for part, place in zip(self.parts, _slices([part.result_length for part in self.parts]), strict=True):
            part.apply(result[place])


def joined(first: ExtraRound | None, second: ExtraRound | None) -> ExtraRound | None:
    return (first or second) if first is None or second is None else Joined((first, second))


def _slices(lengths: Sequence[int]) -> list[slice]:
    return [slice(*ends) for ends in pairwise(accumulate(lengths, initial=0))]
