"""Lossless compression of updates on the wire.

Quantised updates use few of their levels, and are zero wherever a unit or an embedding got no gradient. Each piece is a
Zstandard frame of its own. So a receiver needs the memory of one piece, and an interrupted transfer loses no more.
"""

import struct
from collections.abc import Iterator
from compression import zstd

import numpy as np

from p2pnode.arrays.vectors import WireVector
from p2pnode.errors import Malformed

PIECE_BYTES = 64 * 1024
"""Bytes of the vector in each frame but the last."""

FRAME_BYTES_MAX = PIECE_BYTES + 1024
"""Bytes that cannot be compressed grow a little."""

_LENGTH = struct.Struct(">I")
_MAGIC = bytes.fromhex("28b52ffd")
"""A frame of RFC 8878 begins so. Some builds of the library would also read the formats of its early releases."""

_OPTIONS: dict[int, int] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.min_match: 7,
}
"""Short matches between codes are chance. They take more time and more bytes than the Huffman codes that they replace,
so the shortest match is as long as the library allows. Runs of zeros and repeated rows still match."""

_SAMPLES, _SAMPLE_BYTES = 32, 256
_WORTHWHILE = 0.8
"""Share of its size to which a sample must shrink. A core compresses a few gigabits a second, and slows fast links."""


class Compressor:
    """Compresses vectors on the caller's thread."""

    def __init__(self) -> None:
        self._zstd = zstd.ZstdCompressor(options=_OPTIONS)

    def pays(self, vector: WireVector) -> bool:
        """Whether this is an encoded update, and an even sample of it shrinks enough."""
        stride = len(vector) // _SAMPLES
        if vector.dtype != np.uint8 or stride < _SAMPLE_BYTES:
            return False
        sample = vector[: _SAMPLES * stride].reshape(_SAMPLES, stride)[:, :_SAMPLE_BYTES].tobytes()
        return len(self._zstd.compress(sample, self._zstd.FLUSH_FRAME)) <= _WORTHWHILE * len(sample)

    def frames(self, vector: WireVector, offset: int) -> Iterator[bytes]:
        """The frames of an update from this byte on."""
        for begin in range(offset, len(vector), PIECE_BYTES):
            yield self.frame(vector.data[begin : begin + PIECE_BYTES])

    def frame(self, piece: memoryview) -> bytes:
        """A piece as it is sent: compressed, behind its length."""
        frame = self._zstd.compress(piece, self._zstd.FLUSH_FRAME)
        return _LENGTH.pack(len(frame)) + frame


class Frames:
    """Receives the frames of `nbytes` bytes of a vector, and no byte after them.

    One read can take a frame together with the length of the next one.
    """

    def __init__(self, nbytes: int) -> None:
        self.left = nbytes
        """Bytes of the vector whose frames are not complete."""
        self._frame: memoryview | None = None
        self._length = memoryview(bytearray(_LENGTH.size))
        self.free = self._length
        """Memory for the next bytes."""

    def advance(self, nbytes: int) -> tuple[memoryview, int] | None:
        """Take the bytes that arrived in `free`. Returns the frame that they complete, and the bytes of its piece.

        Raises:
            Malformed: if no frame has the announced length.
        """
        self.free, complete = self.free[nbytes:], None
        if self._frame is not None and len(self.free) <= len(self._length):
            complete, self._frame = (self._frame, min(self.left, PIECE_BYTES)), None
            self.left -= complete[1]
        if self.left and not self.free:
            (length,) = _LENGTH.unpack(self._length)
            if not 0 < length <= FRAME_BYTES_MAX:
                raise Malformed(f"a compressed piece of {length} bytes; the maximum is {FRAME_BYTES_MAX}")
            self.free = memoryview(bytearray(length + _LENGTH.size if self.left > PIECE_BYTES else length))
            self._frame, self._length = self.free[:length], self.free[length:]
        return complete


def expanded(frame: memoryview, nbytes: int) -> bytes:
    """The content of a frame.

    Raises:
        Malformed: unless it is exactly one frame that states and has `nbytes` bytes.
    """
    decompressor = zstd.ZstdDecompressor()
    try:
        # The library allocates what a frame states, and fails if the frame has another size.
        if frame[: len(_MAGIC)] != _MAGIC or zstd.get_frame_info(frame).decompressed_size != nbytes:
            raise Malformed(f"a compressed piece that does not state its {nbytes} bytes")
        piece = decompressor.decompress(frame, nbytes + 1)
    except zstd.ZstdError as error:
        raise Malformed(f"a compressed piece that is no Zstandard frame: {error}") from None
    if len(piece) != nbytes or not decompressor.eof or decompressor.unused_data:
        raise Malformed("a compressed piece that is not exactly one Zstandard frame")
    return piece
