"""The bytes of an update: what its origin claims about it, and then its encoded blocks."""

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from p2pnode.aggregation.kernels import threads
from p2pnode.aggregation.reproducible import Array, total
from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes
from p2pnode.updates.decoding import Decoder
from p2pnode.updates.kernels import BLOCK, CHUNK, SPAN, chunks, padded, span_buffer, spans

_CLAIM = struct.Struct("<QQ")

PRODUCTS_BYTES = 2**21
"""Inner products of chunks that wait to be added in order, unless the threads need more for a few spans each."""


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
        self.codec = CODECS[codec]
        self.length = length
        self.nbytes = self._offset(length)

    def is_valid(self, payload: Bytes) -> bool:
        """Whether a peer's bytes are an update. The other methods take only such bytes."""
        if payload.shape != (self.nbytes,):
            return False
        for part in chunks(self.length, scratch.PIECE_BYTES // self.codec.block_bytes * BLOCK):  # in the event loop
            if not self.codec.is_valid(blocks := self.blocks(payload, part)):
                return False
            scratch.touched(blocks)
        return True

    def claim(self, payload: Bytes) -> Claim:
        return Claim(*_CLAIM.unpack_from(payload.data))

    def encode(self, vector: Vector, claim: Claim, out: Bytes | None = None) -> Bytes:
        """The payload nearest to a vector, (d,). It is invalid if the vector has NaN or infinity.

        Args:
            out: (nbytes,), contiguous. It receives the payload, and is returned.
        """
        return self._encode(vector, claim, out, subtracts=False)

    def take(self, residual: Vector, claim: Claim, out: Bytes | None = None) -> Bytes:
        """Encode a vector, and subtract from it what was encoded. The next update then makes up for the error.

        Source: error feedback, arXiv 1901.09847.
        """
        return self._encode(residual, claim, out, subtracts=True)

    def decode(self, payload: Bytes) -> Vector:
        """The whole update, (d,)."""
        vector, reader = np.empty(padded(self.length), np.float32), Reader(self, [payload])
        for span in spans(self.length):
            reader.decode(span, vector[span.start : padded(span.stop)])
        return vector[: self.length]

    def products(self, payloads: Sequence[Bytes], plain: Vector | None = None) -> Array:
        """(n, n), the inner products of the updates, and perhaps of a last `plain` row of whole blocks.

        Those of the chunks are added from first to last, whichever thread has computed them.
        """
        n = len(payloads) + (plain is not None)
        summed = np.zeros((n, n))
        at_once = SPAN * max(PRODUCTS_BYTES // (summed.nbytes * SPAN // CHUNK), threads.PARTS_MIN * threads.granted())
        for wave in chunks(self.length, at_once):
            table = self._products_of_chunks(payloads, plain, wave)
            table[0] += summed
            summed = total(table)
        return summed

    def _products_of_chunks(self, payloads: Sequence[Bytes], plain: Vector | None, wave: slice) -> Array:
        n = len(payloads) + (plain is not None)
        table = np.empty((-(-(wave.stop - wave.start) // CHUNK), n, n))

        def multiply(left: Iterator[slice]) -> None:
            reader = Reader(self, payloads)
            for part in left:
                span = slice(wave.start + part.start, wave.start + part.stop)
                reader.products(span, table[part.start // CHUNK : -(-part.stop // CHUNK)], plain)

        threads.share(multiply, spans(wave.stop - wave.start))
        return table

    def _encode(self, vector: Vector, claim: Claim, out: Bytes | None, *, subtracts: bool) -> Bytes:
        payload = np.empty(self.nbytes, np.uint8) if out is None else out
        assert (vector.shape, payload.shape, payload.dtype) == ((self.length,), (self.nbytes,), np.dtype(np.uint8))
        _CLAIM.pack_into(payload.data, 0, *claim)

        def encode(left: Iterator[slice]) -> None:
            decoder, sent = Decoder(self.codec, 1), span_buffer(self.length)
            for span in left:
                part, blocks = vector[span], self.blocks(payload, span)
                if subtracts:  # else what saturates could add up to infinity
                    np.clip(part, -MAGNITUDE_MAX, MAGNITUDE_MAX, out=part)
                values = np.ascontiguousarray(part, np.float32)
                if missing := -len(values) % BLOCK:
                    values = np.concatenate([values, np.zeros(missing, np.float32)])
                self.codec.encode(values, blocks)
                if subtracts:
                    decoder.decode([blocks], len(part), sent[: len(values)])
                    part -= sent[: len(part)]
                scratch.touched(part)
                scratch.touched(blocks)

        threads.share(encode, spans(self.length))
        return payload

    def blocks(self, payload: Bytes, chunk: slice) -> Bytes:
        """The bytes of these numbers."""
        return payload[self._offset(chunk.start) : self._offset(chunk.stop)]

    def _offset(self, numbers: int) -> int:
        return _CLAIM.size + padded(numbers) // BLOCK * self.codec.block_bytes


class Reader:
    """A thread's `Decoder` for whole payloads. A span is at most `SPAN` numbers, and begins a chunk."""

    def __init__(self, form: UpdateFormat, payloads: Sequence[Bytes]) -> None:
        self._form, self._payloads = form, payloads
        self._decoder = Decoder(form.codec, len(payloads))

    def decode(self, span: slice, out: Vector) -> None:
        self._read(self._decoder.decode, span, out)

    def weighted_sum(self, span: slice, weights: Array, out: Vector) -> None:
        self._read(self._decoder.weighted_sum, span, weights, out)

    def products(self, span: slice, out: Array, plain: Vector | None) -> None:
        part = None if plain is None else plain[span.start : padded(span.stop)]
        self._read(self._decoder.products, span, out, part)
        if part is not None:
            scratch.touched(part)

    def _read(self, kernel: Callable[..., None], span: slice, *arguments: object) -> None:
        blocks = [self._form.blocks(payload, span) for payload in self._payloads]
        kernel(blocks, span.stop - span.start, *arguments)
        for one in blocks:
            scratch.touched(one)
