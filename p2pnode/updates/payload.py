"""Defines the bytes of an unmasked update, its *payload*, and encodes, checks and decodes them.

A payload begins with the sender's numbers of local steps and of samples (`Claim`). The encoded blocks of the update
follow.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.kernels import threads
from p2pnode.aggregation.reproducible import Array, total
from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes
from p2pnode.updates.decoding import Decoder
from p2pnode.updates.kernels import BLOCK, CHUNK, SPAN, chunks, padded, span_buffer, spans, whole_blocks

_CLAIM = struct.Struct("<QQ")

PRODUCTS_BYTES = 2**21
"""The memory, in bytes, for the partial inner products of updates that wait to be added up in their fixed order.

More is used if that is needed to give each thread a few parts of the vectors to work on.
"""

type Shapes = Sequence[Sequence[int]]

type Scales = Callable[[slice, Vector], None]
"""Defines a norm: it writes a factor for each coordinate of a span into an array of whole blocks, in any thread."""


class Claim(NamedTuple):
    """The numbers that a member states at the head of its update. No peer can check them.

    Args:
        steps: the number of local steps that the member took. With 0 the member abstains, and its update is left out,
            unless the rule needs it to have enough inputs; see `p2pnode.defence.stages.members.counted`.
        samples: the number of samples in the member's data, or 0 if the member does not state it.
    """

    steps: int = 1
    samples: int = 0


class UpdateFormat:
    """The wire format of one model's updates: it encodes vectors into payloads, and checks and decodes payloads.

    Args:
        codec: the name of the encoding, a key of `CODECS`.
        length: the number of the model's exchanged parameters.
        shapes: those of the model's tensors, in their order. Without them, the model counts as one tensor.

    Attributes:
        nbytes: the size of every payload, in bytes.
        compressible_bytes: how many of them a forecast expects the links' lossless compression to save.
    """

    def __init__(self, codec: str, length: int, shapes: Shapes = ()) -> None:
        self.codec = CODECS[codec]
        self.length, self.shapes = length, shapes
        self.nbytes = self._offset(length)
        self.compressible_bytes = length // BLOCK * (self.codec.block_bytes - self.codec.compressed_bytes)

    def is_valid(self, payload: Bytes) -> bool:
        """Returns whether a peer's bytes are a well-formed update: they have the right size, and decode to bounded
        numbers.

        The methods that read a payload rely on this check, and must be given only bytes that have passed it.
        """
        if payload.shape != (self.nbytes,):
            return False
        # This check runs in the node's event loop.
        for part in chunks(self.length, scratch.PIECE_BYTES // self.codec.block_bytes * BLOCK):
            if not self.codec.is_valid(blocks := self.blocks(payload, part)):
                return False
            scratch.touched(blocks)
        return True

    def claim(self, payload: Bytes) -> Claim:
        """Returns the numbers of local steps and of samples that the sender states at the head of a payload."""
        return Claim(*_CLAIM.unpack_from(payload.data))

    def encode(self, vector: Vector, claim: Claim, out: Bytes | None = None) -> Bytes:
        """Encodes an update with its sender's claim, and returns the payload. The vector stays unchanged.

        The payload approximates the vector as the codec allows. If the vector has NaN or infinity, the payload fails
        `is_valid`.

        Args:
            vector: the update, of shape (d,).
            claim: the numbers of local steps and of samples that the sender states.
            out: a contiguous array of shape (nbytes,) that receives the payload and is returned. By default a new one
                is allocated.
        """
        return self._encode(vector, claim, out, subtracts=False)

    def take(self, residual: Vector, claim: Claim, out: Bytes | None = None) -> Bytes:
        """Encodes `residual` as an update, returns the payload, and leaves only the encoding's error in `residual`.

        The caller adds its next change of the model to that remainder, so the next update makes up for the error. This
        is error feedback (arXiv 1901.09847). The arguments are those of `encode`.
        """
        return self._encode(residual, claim, out, subtracts=True)

    def decode(self, payload: Bytes) -> Vector:
        """Decodes a valid payload, and returns the whole update as a new float32 vector of shape (d,)."""
        vector, reader = np.empty(padded(self.length), np.float32), Reader(self, [payload])
        for span in spans(self.length):
            reader.decode(span, vector[span.start : padded(span.stop)])
        return vector[: self.length]

    def sample(self, payloads: Sequence[Bytes], coordinates: NDArray[np.int64]) -> Vector:
        """Returns a few coordinates of each valid payload, as rows. It decodes only the blocks that hold them."""
        blocks, places = np.unique(coordinates // BLOCK, return_inverse=True)
        decoder, decoded = Decoder(self.codec, 1), np.empty(len(blocks) * BLOCK, np.float32)
        rows, at = np.empty((len(payloads), len(coordinates)), np.float32), places * BLOCK + coordinates % BLOCK
        for payload, row in zip(payloads, rows, strict=True):
            encoded = payload[_CLAIM.size :].reshape(-1, self.codec.block_bytes)[blocks]
            scratch.touched(payload)
            decoder.decode([encoded.ravel()], len(decoded), decoded)
            row[:] = decoded[at]
        return rows

    def products(self, payloads: Sequence[Bytes], plain: Vector | None = None, scales: Scales | None = None) -> Array:
        """Returns the (n, n) matrix of the inner products between all pairs of these encoded updates.

        If `plain` is given, this unencoded vector counts as one more, last row. It must be padded to whole blocks. The
        products of the vectors' chunks are added from first to last, whichever thread has computed them, so the result
        has the same bits for any number of threads. With `scales`, each coordinate is first multiplied by its scale.
        """
        n = len(payloads) + (plain is not None)
        summed = np.zeros((n, n))
        at_once = SPAN * max(PRODUCTS_BYTES // (summed.nbytes * SPAN // CHUNK), threads.PARTS_MIN * threads.granted())
        for wave in chunks(self.length, at_once):
            table = self._products_of_chunks(payloads, plain, scales, wave)
            table[0] += summed
            summed = total(table)
        return summed

    def _products_of_chunks(
        self, payloads: Sequence[Bytes], plain: Vector | None, scales: Scales | None, wave: slice
    ) -> Array:
        """Returns the updates' inner products within each chunk of the coordinates `wave`, of shape (chunks, n, n).

        If `plain` is given, this unencoded vector is the last of the n rows.
        """
        n = len(payloads) + (plain is not None)
        table = np.empty((-(-(wave.stop - wave.start) // CHUNK), n, n))

        def multiply(left: Iterator[slice]) -> None:
            reader = Reader(self, payloads)
            for part in left:
                span = slice(wave.start + part.start, wave.start + part.stop)
                reader.products(span, table[part.start // CHUNK : -(-part.stop // CHUNK)], plain, scales)

        threads.share(multiply, spans(wave.stop - wave.start))
        return table

    def _encode(self, vector: Vector, claim: Claim, out: Bytes | None, *, subtracts: bool) -> Bytes:
        """Encodes the claim and the vector into a payload, and returns it.

        If `subtracts` is true, the decoded payload is subtracted from `vector` in place, which leaves the encoding's
        error.
        """
        payload = np.empty(self.nbytes, np.uint8) if out is None else out
        assert (vector.shape, payload.shape, payload.dtype) == ((self.length,), (self.nbytes,), np.dtype(np.uint8))
        _CLAIM.pack_into(payload.data, 0, *claim)

        def encode(left: Iterator[slice]) -> None:
            decoder, sent = Decoder(self.codec, 1), span_buffer(self.length)
            for span in left:
                part, blocks = vector[span], self.blocks(payload, span)
                # The codec cannot send more than this limit, so an unclipped remainder could add up to infinity.
                if subtracts:
                    np.clip(part, -MAGNITUDE_MAX, MAGNITUDE_MAX, out=part)
                values = whole_blocks(np.ascontiguousarray(part, np.float32))
                self.codec.encode(values, blocks)
                if subtracts:
                    decoder.decode([blocks], len(part), sent[: len(values)])
                    part -= sent[: len(part)]
                scratch.touched(part)
                scratch.touched(blocks)

        threads.share(encode, spans(self.length))
        return payload

    def blocks(self, payload: Bytes, chunk: slice) -> Bytes:
        """Returns a view of the payload's bytes that encode the coordinates `chunk`, which must begin at a block's
        start.
        """
        return payload[self._offset(chunk.start) : self._offset(chunk.stop)]

    def _offset(self, numbers: int) -> int:
        """Returns the byte offset in a payload at which the blocks of the first `numbers` coordinates end."""
        return _CLAIM.size + padded(numbers) // BLOCK * self.codec.block_bytes


class Reader:
    """A reader that decodes, adds up or multiplies the same range of coordinates of several valid payloads.

    It owns working memory, so each thread needs its own. A range, called a span, has at most `SPAN` coordinates, and
    begins at a multiple of `CHUNK`.
    """

    def __init__(self, form: UpdateFormat, payloads: Sequence[Bytes]) -> None:
        self._form, self._payloads = form, payloads
        self._decoder = Decoder(form.codec, len(payloads))

    def decode(self, span: slice, out: Vector) -> None:
        """Decodes the coordinates `span` of each update into one row of `out`, padded with zeros to whole blocks."""
        self._read(self._decoder.decode, span, out)

    def weighted_sum(self, span: slice, weights: Array, out: Vector) -> None:
        """Writes the weighted sum of the updates, for the coordinates `span`, into `out`, padded with zeros to whole
        blocks.
        """
        self._read(self._decoder.weighted_sum, span, weights, out)

    def products(self, span: slice, out: Array, plain: Vector | None, scales: Scales | None) -> None:
        """Writes the updates' inner products within each chunk of `span` into `out`, of shape (chunks, n, n).

        If `plain` is given, this whole, unencoded vector is the last of the n rows.
        """
        part = None if plain is None else plain[span.start : padded(span.stop)]
        factors = None
        if scales is not None:
            scales(span, factors := self._scales[: padded(span.stop) - span.start])
        self._read(self._decoder.products, span, out, part, factors)
        if part is not None:
            scratch.touched(part)

    def fold(self, span: slice, places: NDArray[np.int32], factors: Vector, sums: Vector) -> None:
        """Adds the coordinates `span` of each update to its row of `sums`; see `Decoder.fold`."""
        self._read(self._decoder.fold, span, places, factors, sums)

    @cached_property
    def _scales(self) -> Vector:
        return span_buffer(self._form.length)

    def _read(self, kernel: Callable[..., None], span: slice, *arguments: object) -> None:
        blocks = [self._form.blocks(payload, span) for payload in self._payloads]
        kernel(blocks, span.stop - span.start, *arguments)
        for one in blocks:
            scratch.touched(one)
