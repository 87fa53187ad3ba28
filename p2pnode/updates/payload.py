"""Defines the bytes of an unmasked update, its *payload*, and encodes, checks and decodes them.

A payload begins with the sender's numbers of local steps and of samples (`Claim`). The encoded blocks of the update
follow, and then its seams as float32.

A *seam* is a block that holds weights of more than one tensor. A codec gives all numbers of a block one step, so there
a tensor with a low learning rate would get the step of its neighbour, and might never move.
"""

import math
import struct
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.kernels import threads
from p2pnode.aggregation.reproducible import Array, total
from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.updates.codecs import CODECS, FLOATS
from p2pnode.updates.codecs.codec import Bytes, Flags
from p2pnode.updates.decoding import Encoded
from p2pnode.updates.kernels import BLOCK, CHUNK, SPAN, chunks, padded, span_buffer, spans, whole_blocks
from p2pnode.updates.products import write_products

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
        shapes: those of the model's tensors, in their order. Without them, the model counts as one tensor. Such a
            format reads the first `nbytes` of any payload of this length, which have its seams only as codes.

    Attributes:
        nbytes: the size of every payload, in bytes.
        compressible_bytes: how many of them a forecast expects the links' lossless compression to save.
    """

    def __init__(self, codec: str, length: int, shapes: Shapes = ()) -> None:
        self.codec = CODECS[codec]
        self.length, self.shapes = length, shapes
        ends = accumulate(map(math.prod, shapes)) if self.codec is not FLOATS else ()
        self._seams = np.array(sorted({end // BLOCK for end in ends if end % BLOCK and end < length}), np.intp)
        self._seams_start = self._offset(length)
        self.nbytes = self._seams_start + len(self._seams) * FLOATS.block_bytes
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
        return not len(self._seams) or FLOATS.is_valid(payload[self._seams_start :])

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
        return self._encode(vector, claim, out, None)

    def take(self, residual: Vector, claim: Claim, out: Bytes | None = None, is_fine: Flags | None = None) -> Bytes:
        """Encodes `residual` as an update, returns the payload, and leaves only the encoding's error in `residual`.

        In the blocks that `is_fine` marks, `int2` uses all four bits. The other arguments are those of `encode`.
        """
        return self._encode(residual, claim, out, np.zeros(len(self._seam_of), bool) if is_fine is None else is_fine)

    def decode(self, payload: Bytes) -> Vector:
        """Decodes a valid payload, and returns the whole update as a new float32 vector of shape (d,)."""
        vector, reader = np.empty(padded(self.length), np.float32), Reader(self, [payload])
        for span in spans(self.length):
            reader.decode(span, vector[span.start : padded(span.stop)])
        return vector[: self.length]

    def with_seams(self, payload: Bytes) -> Bytes | None:
        """Returns a payload of this format for one that was stored before there were seams, or None if it is invalid.

        Both decode alike. Further bytes may follow the given one.
        """
        whole = self.blocks(payload, slice(0, self.length))
        if len(payload) < self._seams_start or not self.codec.is_valid(whole):
            return None
        seams = np.empty(BLOCK * len(self._seams), np.float32)
        if len(seams):
            codes = whole.reshape(-1, self.codec.block_bytes)[self._seams].ravel()
            Encoded(self.codec, len(seams), [codes], [codes], np.full(len(self._seams), -1, np.int32)).decode(seams)
        return np.concatenate([payload[: self._seams_start], seams.view(np.uint8)])

    def sample(self, payloads: Sequence[Bytes], coordinates: NDArray[np.int64]) -> Vector:
        """Returns a few coordinates of each valid payload, as rows. It decodes only the blocks that hold them."""
        blocks, places = np.unique(coordinates // BLOCK, return_inverse=True)
        decoded = np.empty(len(blocks) * BLOCK, np.float32)
        rows, at = np.empty((len(payloads), len(coordinates)), np.float32), places * BLOCK + coordinates % BLOCK
        for payload, row in zip(payloads, rows, strict=True):
            encoded = payload[_CLAIM.size : self._seams_start].reshape(-1, self.codec.block_bytes)[blocks].ravel()
            seams = payload[self._seams_start :]
            Encoded(self.codec, len(decoded), [encoded], [seams], self._seam_of[blocks]).decode(decoded)
            scratch.touched(payload)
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

    def _encode(self, vector: Vector, claim: Claim, out: Bytes | None, is_fine: Flags | None) -> Bytes:
        """Encodes the claim and the vector into a payload, and returns it.

        With `is_fine`, the decoded payload is subtracted from `vector` in place, which leaves the encoding's error.
        """
        payload = np.empty(self.nbytes, np.uint8) if out is None else out
        assert (vector.shape, payload.shape, payload.dtype) == ((self.length,), (self.nbytes,), np.dtype(np.uint8))
        _CLAIM.pack_into(payload.data, 0, *claim)

        exact = payload[self._seams_start :].reshape(-1, FLOATS.block_bytes)

        def encode(left: Iterator[slice]) -> None:
            for span in left:
                part, blocks = vector[span], self.blocks(payload, span)
                values = whole_blocks(np.ascontiguousarray(part, np.float32))
                begin, end = span.start // BLOCK, padded(span.stop) // BLOCK
                first, stop = self._seams.searchsorted([begin, end])
                rows, seams = values.reshape(-1, BLOCK), self._seams[first:stop] - begin
                if is_fine is None:
                    FLOATS.encode(rows[seams].ravel(), exact[first:stop].ravel())
                    self.codec.encode(values, blocks)
                else:
                    FLOATS.take(rows[seams].ravel(), exact[first:stop].ravel())
                    self.codec.take(values, blocks, is_fine[begin:end])
                    rows[seams] = 0
                    if values is not part:
                        part[:] = values[: len(part)]
                scratch.touched(part)
                scratch.touched(blocks)

        threads.share(encode, spans(self.length))
        return payload

    def encoded(self, payloads: Sequence[Bytes], span: slice) -> Encoded:
        """Returns views of what the payloads have for the coordinates `span`, which must begin at a block's start."""
        blocks, seams = [self.blocks(one, span) for one in payloads], [one[self._seams_start :] for one in payloads]
        seam_of = self._seam_of[span.start // BLOCK : padded(span.stop) // BLOCK]
        return Encoded(self.codec, span.stop - span.start, blocks, seams, seam_of)

    @cached_property
    def _seam_of(self) -> NDArray[np.int32]:
        seam_of = np.full(padded(self.length) // BLOCK, -1, np.int32)
        seam_of[self._seams] = range(len(self._seams))
        return seam_of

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

    def decode(self, span: slice, out: Vector) -> None:
        """Decodes the coordinates `span` of each update into one row of `out`, padded with zeros to whole blocks."""
        self._read(Encoded.decode, span, out)

    def weighted_sum(self, span: slice, weights: Array, out: Vector) -> None:
        """Writes the weighted sum of the updates, for the coordinates `span`, into `out`, padded with zeros to whole
        blocks.
        """
        self._read(Encoded.weighted_sum, span, weights, out)

    def products(self, span: slice, out: Array, plain: Vector | None, scales: Scales | None) -> None:
        """Writes the updates' inner products within each chunk of `span` into `out`, of shape (chunks, n, n).

        If `plain` is given, this whole, unencoded vector is the last of the n rows.
        """
        rows = [] if plain is None else [plain[span.start : padded(span.stop)]]
        factors = None
        if scales is not None:
            scales(span, factors := self._scales[: padded(span.stop) - span.start])
        self._read(write_products, span, rows, factors, out)
        for row in rows:
            scratch.touched(row)

    @cached_property
    def _scales(self) -> Vector:
        return span_buffer(self._form.length)

    def _read(self, kernel: Callable[..., None], span: slice, *arguments: object) -> None:
        kernel(encoded := self._form.encoded(self._payloads, span), *arguments)
        for one in encoded.blocks:
            scratch.touched(one)
