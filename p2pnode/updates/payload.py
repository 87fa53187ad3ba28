"""The bytes of an update: what its origin claims about it, and then its encoded blocks."""

import struct
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

import numpy as np

from p2pnode import scratch
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes
from p2pnode.updates.kernels import BLOCK, CHUNK, SPAN, chunks, padded, span_ending_with
from p2pnode.vectors import Vector

_CLAIM = struct.Struct("<QQ")


class Claim(NamedTuple):
    """What a member states about its update. No peer can check it.

    Args:
        steps: local steps that it took. With 0 it abstains, and the rule leaves the update out.
        samples: in its data; 0 if it does not state them.
    """

    steps: int = 1
    samples: int = 0


class UpdateFormat:
    """The updates of a model of `length` exchanged parameters, in one of the `CODECS`."""

    def __init__(self, codec: str, length: int) -> None:
        self._codec = CODECS[codec]
        self.length = length
        self.nbytes = self._offset(length)

    def is_valid(self, payload: Bytes) -> bool:
        """Whether a peer's bytes are an update. The other methods take only such bytes."""
        return payload.shape == (self.nbytes,) and all(
            self._is_valid(self._blocks(payload, span)) for span in chunks(self.length, SPAN)
        )

    def _is_valid(self, blocks: Bytes) -> bool:
        valid = self._codec.is_valid(blocks)
        scratch.touched(blocks)
        return valid

    def claim(self, payload: Bytes) -> Claim:
        return Claim(*_CLAIM.unpack_from(payload.data))

    def encode(self, vector: Vector, claim: Claim, out: Bytes | None = None) -> Bytes:
        """The payload nearest to a vector, (d,). It is invalid if the vector has NaN or infinity.

        Args:
            out: (nbytes,), contiguous. It receives the payload, and is returned.
        """
        assert vector.shape == (self.length,)
        payload = np.empty(self.nbytes, np.uint8) if out is None else out
        assert payload.shape == (self.nbytes,)
        assert payload.dtype == np.uint8
        _CLAIM.pack_into(payload.data, 0, *claim)
        for chunk in chunks(self.length):
            values = np.ascontiguousarray(vector[chunk], np.float32)
            if missing := -len(values) % BLOCK:
                values = np.concatenate([values, np.zeros(missing, np.float32)])
            self._codec.encode(values, self._blocks(payload, chunk))
            if span := span_ending_with(chunk, self.length):
                scratch.touched(vector[span])
                scratch.touched(self._blocks(payload, span))
        return payload

    def take(self, residual: Vector, claim: Claim, out: Bytes | None = None) -> Bytes:
        """Encode a vector, and subtract from it what was encoded. The next update then makes up for the error.

        Source: error feedback, arXiv 1901.09847.
        """
        for part in (residual[span] for span in chunks(self.length, SPAN)):
            np.clip(part, -MAGNITUDE_MAX, MAGNITUDE_MAX, out=part)  # else what saturates could add up to infinity
            scratch.touched(part)
        payload = self.encode(residual, claim, out)
        for chunk, (sent,) in self.decoded([payload]):
            residual[chunk] -= sent[: chunk.stop - chunk.start]
            if span := span_ending_with(chunk, self.length):
                scratch.touched(residual[span])
        return payload

    def decode(self, payload: Bytes) -> Vector:
        """The whole update, (d,)."""
        vector = np.empty(padded(self.length), np.float32)
        for span in chunks(len(vector), SPAN):
            self._codec.decode(blocks := self._blocks(payload, span), vector[span])
            scratch.touched(blocks)
        return vector[: self.length]

    def decoded(self, payloads: Sequence[Bytes]) -> Iterator[tuple[slice, Vector]]:
        """Each chunk, and its numbers in all updates: (q, k), zero beyond the model. Each overwrites the last."""
        memory = np.empty(len(payloads) * min(CHUNK, padded(self.length)), np.float32)
        for length, alike in groupby(chunks(self.length), lambda chunk: chunk.stop - chunk.start):
            rows = memory[: len(payloads) * padded(length)].reshape(len(payloads), -1)
            readers = [self._codec.reader(one[_CLAIM.size :], row) for one, row in zip(payloads, rows, strict=True)]
            for chunk in alike:
                for read in readers:
                    read(chunk.start)
                rows[:, length:] = 0
                if span := span_ending_with(chunk, self.length):
                    for one in payloads:
                        scratch.touched(self._blocks(one, span))
                yield chunk, rows

    def _blocks(self, payload: Bytes, chunk: slice) -> Bytes:
        return payload[self._offset(chunk.start) : self._offset(chunk.stop)]

    def _offset(self, numbers: int) -> int:
        return _CLAIM.size + padded(numbers) // BLOCK * self._codec.block_bytes
