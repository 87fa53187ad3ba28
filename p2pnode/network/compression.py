"""Lossless compression of updates on the wire.

Quantised updates use few of their levels, and are zero wherever a unit or an embedding got no gradient. Each piece is a
Zstandard frame of its own. So a receiver needs the memory of one piece, and an interrupted transfer loses no more.
"""

import struct
import weakref
from collections.abc import Iterator
from compression import zstd

import numpy as np

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import WireVector
from p2pnode.errors import Malformed

PIECE_BYTES = 64 * 1024
"""Bytes of the vector in each frame but the last."""

FRAME_BYTES_MAX = PIECE_BYTES + 1024
"""Bytes that cannot be compressed grow a little."""

_LENGTH = struct.Struct(">I")
_MAGIC = bytes.fromhex("28b52ffd")
"""A frame of RFC 8878 begins so. Some builds of the library would also read the formats of its early releases."""

_LEVEL = 1
_SAMPLES, _SAMPLE_BYTES = 32, 256
_WORTHWHILE = 0.8
"""Share of its size to which a sample must shrink. A core compresses a few gigabits a second, and slows fast links."""

_SHARED: dict[int, dict[int, bytes]] = {}
"""The frames of a vector by their offset, under its id. They end with it, and are never much longer."""


class Compressor:
    """Compresses the vectors of one channel."""

    def __init__(self) -> None:
        self._zstd = zstd.ZstdCompressor(level=_LEVEL)

    def pays(self, vector: WireVector) -> bool:
        """Whether this is an encoded update, and an even sample of it shrinks enough."""
        stride = len(vector) // _SAMPLES
        if vector.dtype != np.uint8 or stride < _SAMPLE_BYTES:
            return False
        if id(vector) in _SHARED:  # Another channel has decided that already.
            return True
        sample = vector[: _SAMPLES * stride].reshape(_SAMPLES, stride)[:, :_SAMPLE_BYTES].tobytes()
        return len(self._zstd.compress(sample, self._zstd.FLUSH_FRAME)) <= _WORTHWHILE * len(sample)

    def frames(self, vector: WireVector, offset: int) -> Iterator[bytes]:
        """The frames of an update from this byte on. A node's own is compressed once for all its peers."""
        starts = range(offset, len(vector), PIECE_BYTES)
        if offset or scratch.has_file(vector):  # a resumed transfer, or a state that waits in a file
            yield from (self.frame(vector.data[begin : begin + PIECE_BYTES]) for begin in starts)
            return
        if id(vector) not in _SHARED:
            weakref.finalize(vector, _SHARED.pop, id(vector), None).atexit = False
        known = _SHARED.setdefault(id(vector), {})
        for begin in starts:
            if begin not in known:
                known[begin] = self.frame(vector.data[begin : begin + PIECE_BYTES])
            yield known[begin]

    def frame(self, piece: memoryview) -> bytes:
        """A piece as it is sent: compressed, behind its length."""
        frame = self._zstd.compress(piece, self._zstd.FLUSH_FRAME)
        return _LENGTH.pack(len(frame)) + frame


class Frames:
    """Receives the frames of one vector."""

    def __init__(self) -> None:
        self._length = bytearray(_LENGTH.size)
        self._frame = bytearray()
        self.free = memoryview(self._length)
        """Memory for the next bytes."""

    def advance(self, nbytes: int) -> bool:
        """Take the bytes that arrived in `free`. Returns whether they complete a frame.

        Raises:
            Malformed: if no frame has the announced length.
        """
        self.free = self.free[nbytes:]
        if self.free:
            return False
        if self.free.obj is self._frame:
            self.free = memoryview(self._length)
            return True
        (length,) = _LENGTH.unpack(self._length)
        if not 0 < length <= FRAME_BYTES_MAX:
            raise Malformed(f"a compressed piece of {length} bytes; the maximum is {FRAME_BYTES_MAX}")
        self._frame = bytearray(length)
        self.free = memoryview(self._frame)
        return False

    def expanded(self, nbytes: int) -> bytes:
        """The content of the frame that was just completed.

        Raises:
            Malformed: unless it is exactly one frame that states and has `nbytes` bytes.
        """
        decompressor = zstd.ZstdDecompressor()
        try:
            # The library allocates what a frame states, and fails if the frame has another size.
            if not self._frame.startswith(_MAGIC) or zstd.get_frame_info(self._frame).decompressed_size != nbytes:
                raise Malformed(f"a compressed piece that does not state its {nbytes} bytes")
            piece = decompressor.decompress(self._frame, nbytes + 1)
        except zstd.ZstdError as error:
            raise Malformed(f"a compressed piece that is no Zstandard frame: {error}") from None
        if len(piece) != nbytes or not decompressor.eof or decompressor.unused_data:
            raise Malformed("a compressed piece that is not exactly one Zstandard frame")
        return piece
