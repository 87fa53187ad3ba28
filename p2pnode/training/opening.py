"""What a network agrees on in a round before training, such as the statistics that scale its data."""

from collections.abc import Sequence
from typing import Protocol


class Opening(Protocol):
    """One node's part in the opening round. The round's protocol knows only the lengths of these bytes."""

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
