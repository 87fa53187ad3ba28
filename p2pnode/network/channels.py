"""The two channels of a link, as transport protocols: framed messages, and vectors received straight into their memory.

A channel closes on any byte that no correct peer sends.
"""

import asyncio
import struct
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol, cast

import blake3
import numpy as np

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import WireVector
from p2pnode.errors import FrameTooLarge, LinkError, Malformed, P2PNodeError, WireError
from p2pnode.network.buffer_pool import BUFFERS
from p2pnode.network.codec import MESSAGE_BYTES_MAX
from p2pnode.network.compression import Compressor, Frames
from p2pnode.network.health.speed import LinkSpeed
from p2pnode.network.pipelines import BATCH_BYTES, Compression, Expansion
from p2pnode.network.rate_limits import PeerRateLimiter
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission

_LENGTH = struct.Struct(">I")
_VECTOR_HEAD = struct.Struct(f">QBHQQ{DIGEST_BYTES}s")
"""Step, exchange, sub-round, length, offset, digest."""

VECTOR_HEAD_BYTES = _VECTOR_HEAD.size

_COMPRESSED = 1 << 63
"""Added to the offset of a vector that comes in frames."""

_BEAT = (0, 0, 2**64 - 1, bytes(DIGEST_BYTES))
"""Exchange, sub-round, offset and digest of a head that is a beat: see `p2pnode.network.health.stalls`."""

_PROGRESS_EVERY_S = 0.1

_PIECE_BYTES = 256 * 1024
"""Bytes of a vector in one write. The TLS buffers of each link grow with it."""

_TURN_PIECES = 8
"""Pieces written in one turn of the loop. Messages wait for their encryption, a millisecond or two. With fewer, the
links take turns more often: each peer wakes up for each piece, and TLS finds its buffers out of the cache."""

_TURN_BYTES = _TURN_PIECES * _PIECE_BYTES
"""Bytes of vectors read in one turn of the loop. A fast sender would otherwise delay messages until the vector ends."""

_WRITE_BUFFER_BYTES_MAX = 1024 * 1024
_SCRATCH_BYTES = 64 * 1024

_THROTTLE_MIN_S = 0.05
"""Shortest pause of a throttled channel: to pause for each message costs more than the message."""


class Receiver(Protocol):
    """Receives what the peer sends on a link's channels."""

    def message(self, data: bytes) -> None:
        """Handle one framed message. Raises WireError if it is malformed."""

    def admit_vector(self, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Decide about a vector before its bytes are read."""

    def vector(self, digest: Digest, vector: WireVector) -> None:
        """Handle a complete vector, whose bytes hash to `digest`."""

    def retransmission_needed(self, digest: Digest) -> None:
        """Request the whole vector again: the received rest does not complete it."""

    def lost(self, reason: BaseException | None) -> None:
        """Handle the end of a channel. `reason` is None if the peer or the network closed it.

        The control channel reports its end again when it has handled the messages that back-pressure held back.
        """


class Channel(asyncio.BaseProtocol):
    """What both channels share: the transport and its end, byte counts, and throttling."""

    def __init__(self, receiver: Receiver, limiter: PeerRateLimiter) -> None:
        self.receiver = receiver
        self.limiter = limiter
        self.transport: asyncio.Transport | None = None
        self.bytes_sent = 0
        self.bytes_received = 0
        self.closed = asyncio.Event()
        self.failure: P2PNodeError | None = None
        """Why this node closed the channel, if it did."""
        self._throttled: asyncio.TimerHandle | None = None
        self._halted = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's TLS transport lacks the base class only

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self.closed.set()
        self.receiver.lost(self.failure)

    @property
    def open(self) -> bool:
        return self.transport is not None and not self.transport.is_closing() and not self._halted

    def resume(self) -> None:
        """Read on, unless the channel is throttled."""
        if self.transport is not None and self.open and self._throttled is None and not self.transport.is_reading():
            self.transport.resume_reading()

    def halt(self) -> None:
        """Handle and send nothing more, but leave the connection open."""
        self._stop_reading()
        self._halted = True

    def close(self) -> None:
        """End the connection at once. Bytes on their way in either direction are lost."""
        self._halted = True
        if self._throttled is not None:
            self._throttled.cancel()
        if self.transport is not None:
            self.transport.abort()

    def _stop_reading(self) -> None:
        if self.transport is not None and self.open and self.transport.is_reading():
            self.transport.pause_reading()

    def _throttle(self, seconds: float) -> None:
        if seconds and self._throttled is None:
            self._throttled = asyncio.get_running_loop().call_later(max(seconds, _THROTTLE_MIN_S), self._unthrottle)
            self._stop_reading()

    def _unthrottle(self) -> None:
        self._throttled = None
        self.resume()

    def _fail(self, error: P2PNodeError) -> None:
        self.failure = self.failure or error
        self.close()


class ControlChannel(Channel, asyncio.Protocol):
    """Messages, each behind its length (4 bytes, big endian).

    The channel closes if more than `backlog_bytes_max` bytes wait for the peer.
    """

    def __init__(self, receiver: Receiver, limiter: PeerRateLimiter, backlog_bytes_max: int) -> None:
        super().__init__(receiver, limiter)
        self._backlog_bytes_max = backlog_bytes_max
        self._buffer = bytearray()
        """Bytes not handled yet: those of one read of the socket, and an incomplete message."""
        self._paused = False
        self._in_frames = False

    def send(self, message: bytes) -> None:
        """Queue a message. Messages arrive in order."""
        if self.transport is None or not self.open:
            return
        self.transport.write(_LENGTH.pack(len(message)) + message)
        self.bytes_sent += _LENGTH.size + len(message)
        if self.transport.get_write_buffer_size() > self._backlog_bytes_max:
            self._fail(LinkError(f"more than {self._backlog_bytes_max} bytes of messages wait for the peer"))

    def finish(self) -> None:
        """Send the end of the channel after all queued messages. It closes once the peer has read them, and answers."""
        was_open, self._halted = self.open, True
        if self.transport is not None and was_open:
            self.transport.close()

    @property
    def exhausted(self) -> bool:
        """Whether no further message will be handled: the connection has ended, and back-pressure holds none back."""
        return self.closed.is_set() and (self._halted or self.reading or not self._buffer)

    def data_received(self, data: bytes) -> None:
        self.bytes_received += len(data)
        self._buffer += data
        self._handle_frames()

    @property
    def reading(self) -> bool:
        """Whether the node handles the peer's messages now."""
        return not self._paused and self._throttled is None

    @property
    def drained(self) -> bool:
        """Whether the system has taken all messages."""
        return self.transport is not None and self.open and not self.transport.get_write_buffer_size()

    def pause(self, paused: bool) -> None:
        """Stop or resume handling messages, from the very next one."""
        if paused is self._paused:
            return
        self._paused = paused
        if paused:
            self._stop_reading()
        else:
            self.resume()

    def resume(self) -> None:
        self._handle_frames()
        if not self._paused:
            super().resume()

    def _handle_frames(self) -> None:
        if self._in_frames:  # the receiver resumed the channel while it handled a message
            return
        self._in_frames = True
        try:
            del self._buffer[: self._frames()]
        except WireError as error:
            self._fail(error)
        finally:
            self._in_frames = False
        if self.exhausted:
            self.receiver.lost(self.failure)

    def _frames(self) -> int:
        """Handle the buffered messages until one is incomplete or the channel pauses; return their bytes."""
        position = 0
        while not self._halted and self.reading and len(self._buffer) - position >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._buffer, position)
            if length > MESSAGE_BYTES_MAX:
                raise FrameTooLarge(f"a message of {length} bytes; the maximum is {MESSAGE_BYTES_MAX}")
            begin, end = position + _LENGTH.size, position + _LENGTH.size + length
            if end > len(self._buffer):
                break
            self._throttle(self.limiter.charge_message(end - position, time.monotonic()))
            self.receiver.message(bytes(self._buffer[begin:end]))
            position = end
        return position


class IncomingVector:
    """A vector that is being received: its memory, how many bytes arrived, and their hash.

    It outlives its channel: another one can receive the rest. The options are those of `PartialTransfers`.
    """

    def __init__(
        self, nbytes: int, folders: Mapping[int, Path | None] | None = None, reused_bytes_min: int = 0
    ) -> None:
        if folders and nbytes in folders:
            self.vector = scratch.empty(nbytes, folders[nbytes])
        else:
            self.vector = BUFFERS.take(nbytes) if nbytes >= reused_bytes_min else np.empty(nbytes, np.uint8)
        self.filled = 0
        self.senders: set[PeerId] = set()
        self._hasher = blake3.blake3()
        self._bytes = self.vector.data

    @property
    def free(self) -> memoryview:
        """Memory for the next bytes."""
        return self._bytes[self.filled : self.filled + _TURN_BYTES]

    @property
    def complete(self) -> bool:
        return self.filled == len(self._bytes)

    @property
    def digest(self) -> Digest:
        """BLAKE3 of the bytes so far."""
        return self._hasher.digest()

    def advance(self, nbytes: int) -> None:
        """Hash the bytes that the caller has just written, while they are in its core's cache."""
        begin, self.filled = self.filled, self.filled + nbytes
        self._hasher.update(piece := self._bytes[begin : self.filled])
        scratch.touched(piece)


class VectorChannel(Channel, asyncio.BufferedProtocol):
    """Vectors, each behind its slot, length, offset and digest, received straight into the memory that is aggregated.

    A vector may begin at an offset. The receiver then has the bytes before it from an interrupted transfer.

    The channel closes if several vectors with more than `backlog_bytes_max` bytes wait for the peer. `partials` keeps
    interrupted vectors for the next channel. `on_beat` gets the milliseconds and bytes of each beat. `on_progress` gets
    the digest and the bytes so far of an admitted vector, at most every `_PROGRESS_EVERY_S`.
    """

    def __init__(
        self,
        receiver: Receiver,
        limiter: PeerRateLimiter,
        backlog_bytes_max: int,
        partials: PartialTransfers[IncomingVector],
        peer: PeerId,
        *,
        on_beat: Callable[[int, int], None] = lambda milliseconds, control_bytes: None,
        on_progress: Callable[[Digest, int], None] | None = None,
    ) -> None:
        super().__init__(receiver, limiter)
        self._on_beat = on_beat
        self._on_progress = on_progress
        self._progress_due = 0.0
        self._backlog_bytes_max = backlog_bytes_max
        self._partials = partials
        self._peer = peer
        self._queue: deque[tuple[Slot, Digest, int, WireVector]] = deque()
        self._sending: memoryview | None = None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="compression")
        """It starts with the first long compressed vector, and ends with the connection."""
        self._compressor = Compressor()
        self._speed = LinkSpeed()
        self._compression: Compression | None = None
        """The frames of the vector that is being sent, if it is compressed."""
        self._frames: Frames | None = None
        """Those of the vector that is being received, if it is compressed."""
        self._expansion: Expansion | None = None
        """Expands them, unless they are discarded."""
        self._writable = True
        self._write_scheduled = False
        self._head = bytearray(VECTOR_HEAD_BYTES)
        self._pending: tuple[Slot, Digest, int, int] | None = None
        """Slot, digest, length and offset of the vector that is being received."""
        self._incoming: IncomingVector | None = None
        """Its memory; None while its bytes are discarded."""
        self._buffer = memoryview(self._head)
        self._filled = 0
        self._left = 0
        self._read_in_turn = 0
        self._turn_over = False
        self._waiting = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.transport is not None
        self.transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES_MAX)

    def close(self) -> None:
        self._keep_partial()  # at once: the next link begins by naming the bytes that are here
        super().close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._keep_partial()
        self._thread.shutdown(wait=False)  # Its last jobs still run: other channels may wait for their batches.
        super().connection_lost(exc)

    def _keep_partial(self) -> None:
        if self._expansion is not None:
            fault = self._expansion.stop()  # first: another channel may resume the vector
            self.failure = self.failure or fault
        if self._incoming is not None and self._incoming.filled:
            assert self._pending is not None
            self._partials.keep(self._peer, self._pending[1], self._incoming)
        self._expect_head()

    # Sending: a few pieces in each turn of the loop, while the transport has room.

    def send(self, slot: Slot, digest: Digest, vector: WireVector, offset: int = 0) -> None:
        """Queue a vector from byte `offset` on, without a copy. It must not change any more."""
        if any((queued, begin) == (digest, offset) for _, queued, begin, _ in self._queue):
            return
        unsent = sum(queued.nbytes - begin for _, _, begin, queued in self._queue)
        if len(self._queue) > 1 and unsent > self._backlog_bytes_max:
            self._fail(LinkError(f"more than {self._backlog_bytes_max} bytes of vectors wait for the peer"))
            return
        self._queue.append((slot, digest, offset, vector))
        self._write_turn()

    def send_beat(self, milliseconds: int, control_bytes: int) -> None:
        """Send a beat, unless vectors are being sent."""
        if self._writable and self.open and not self._sending and not self._queue:
            self._write(_VECTOR_HEAD.pack(milliseconds, *_BEAT[:2], control_bytes, *_BEAT[2:]))

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self._write_turn()

    def _write_turn(self) -> None:
        if self._write_scheduled:
            return
        pieces = 0
        while pieces < _TURN_PIECES:
            if not (self._writable and self.open and (self._sending or self._queue)):
                return
            try:
                written = self._write_pieces()
            except LinkError as error:
                self._fail(error)
                return
            if not written:
                return
            pieces += written
        self._write_scheduled = True
        asyncio.get_running_loop().call_soon(self._write_next)

    def _write_pieces(self) -> int:
        """Make one write, and return the number of its pieces: 0 while a thread still compresses them.

        Each write may wake the peer up. So a head goes with the first bytes, if these are ready.
        """
        parts: list[bytes | memoryview] = []
        if not self._sending:
            slot, digest, offset, vector = self._queue.popleft()
            parts.append(self._head_of(slot, digest, offset, vector))
            self._sending = vector.view(np.uint8).data[offset:]
        if self._compression is None:
            self._write(*parts, piece := self._sending[:_PIECE_BYTES])
            scratch.touched(piece)
            nbytes = _PIECE_BYTES
        elif (frames := self._compression.take()) is not None:
            self._write(*parts, frames)
            nbytes = BATCH_BYTES
        else:
            if parts:
                self._write(*parts)
            return 0
        self._sending = self._sending[nbytes:] or None
        self._speed.wrote(len(self._sending or b""), self.transport, time.monotonic())
        if not self._sending:
            self._compression = None  # it holds the vector
        return nbytes // _PIECE_BYTES

    def _head_of(self, slot: Slot, digest: Digest, offset: int, vector: WireVector) -> bytes:
        """Decide whether a vector is compressed, and return the head that says so."""
        if self._compressor.pays(vector) and not self._speed.begin(len(vector) - offset, time.monotonic()):
            self._compression = Compression(vector, offset, self._thread, self._write_turn)
        stated = offset + _COMPRESSED if self._compression else offset
        return _VECTOR_HEAD.pack(slot.step, slot.exchange, slot.sub_round, vector.nbytes, stated, digest)

    def _write_next(self) -> None:
        self._write_scheduled = False
        self._write_turn()

    def _write(self, *parts: bytes | memoryview) -> None:
        assert self.transport is not None
        data = parts[0] if len(parts) == 1 else b"".join(parts)
        self.transport.write(data)
        self.bytes_sent += len(data)

    # Receiving: a head, then its vector's bytes, into their memory or a scratch buffer.

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._frames is not None:
            return self._frames.free
        return self._incoming.free if self._incoming is not None else self._buffer[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self.bytes_received += nbytes
        self._read_in_turn += nbytes
        if self._read_in_turn >= _TURN_BYTES:
            self._read_in_turn, self._turn_over = 0, True
            self._stop_reading()
            asyncio.get_running_loop().call_soon(self._next_turn)
        if self._pending is None:
            self._head_updated(nbytes)
        elif self._frames is not None:
            self._frame_updated(self._frames, nbytes)
        else:
            self._body_updated(nbytes)

    @property
    def receiving(self) -> tuple[int, int] | None:
        """The bytes so far and in all of the vector that is arriving; None between vectors."""
        return None if self._incoming is None else (self._incoming.filled, self._incoming.vector.nbytes)

    @property
    def reading(self) -> bool:
        """Whether the node takes the peer's vectors now."""
        return not (self._waiting or self._expanding) and self._throttled is None

    @property
    def _expanding(self) -> bool:
        """Whether the channel must wait for the expansion of its frames."""
        return self._expansion is not None and self._expansion.full

    def retry(self) -> None:
        """Ask the receiver again about a vector that it let wait."""
        if self._waiting:
            self._admit()

    def resume(self) -> None:
        if not (self._waiting or self._expanding or self._turn_over):
            super().resume()

    def _next_turn(self) -> None:
        self._turn_over = False
        self.resume()

    def _head_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        if self._filled == len(self._head):
            step, exchange, sub_round, length, offset, digest = _VECTOR_HEAD.unpack(self._head)
            if (exchange, sub_round, offset, digest) == _BEAT:
                self._filled = 0
                self._throttle(self.limiter.charge_message(len(self._head), time.monotonic()))
                self._on_beat(step, length)
                return
            if offset >= _COMPRESSED:
                offset -= _COMPRESSED
                self._frames = Frames(length - offset)
            self._pending = (Slot(step, exchange, sub_round), digest, length, offset)
            self._admit()

    def _admit(self) -> None:
        assert self._pending is not None
        if not self.open:
            return
        slot, digest, length, offset = self._pending
        verdict = self.receiver.admit_vector(slot, digest, length)
        if verdict is Admission.REFUSE or offset > length:
            self._fail(Malformed(f"a vector of {length} bytes from {offset} on, which no member of this network sends"))
        elif verdict is Admission.WAIT:
            self._waiting = True
            self._stop_reading()
        else:
            self._waiting = False
            self._begin_body(digest, length, offset, wanted=verdict is Admission.TAKE)
            self.resume()

    def _begin_body(self, digest: Digest, length: int, offset: int, *, wanted: bool) -> None:
        self._left, self._filled = length - offset, 0
        self._progress_due = time.monotonic() + _PROGRESS_EVERY_S  # A short transfer reports only its end.
        if wanted and offset:
            part = self._partials.resume(digest, self._peer, offset)
            # A liar may have begun an update under the digest of a state.
            self._incoming = part if part is not None and part.vector.nbytes == length else None
        elif wanted:
            self._incoming = IncomingVector(length, self._partials.folders, self._partials.reused_bytes_min)
        if self._incoming is None:
            self._throttle(self.limiter.charge_discarded(time.monotonic()))
            self._buffer = memoryview(bytearray(min(self._left, _SCRATCH_BYTES)))
            if wanted:
                self.receiver.retransmission_needed(digest)
        elif self._frames is not None:
            self._expansion = Expansion(self._incoming, self._left, self._thread, self._expanded)
        if not self._left:
            self._body_updated(0)

    def _frame_updated(self, frames: Frames, nbytes: int) -> None:
        try:
            complete = frames.advance(nbytes)
        except Malformed as error:
            self._fail(error)
            return
        if complete is None:
            return
        frame, piece = complete
        self._read_in_turn += piece  # a few bytes may stand for it
        if self._expansion is None:
            self._body_updated(piece)
            return
        self._expansion.add(frame, piece)
        if self._expanding:
            self._stop_reading()

    def _expanded(self, error: P2PNodeError | None) -> None:
        if self._expansion is None:  # the channel has ended
            return
        if error is not None:
            self._fail(error)
        elif not self._halted:
            self._body_updated(self._expansion.last_bytes)
            self.resume()

    def _body_updated(self, nbytes: int) -> None:
        self._left -= nbytes
        if self._incoming is not None:
            self._incoming.advance(nbytes)
            if self._incoming.complete:
                self._end_body(self._incoming)
            elif self._on_progress is not None and (now := time.monotonic()) >= self._progress_due:
                assert self._pending is not None
                self._progress_due = now + _PROGRESS_EVERY_S
                self._on_progress(self._pending[1], self._incoming.filled)
        elif self._left == 0:
            self._expect_head()
        elif self._left < len(self._buffer):
            self._buffer = self._buffer[: self._left]

    def _end_body(self, incoming: IncomingVector) -> None:
        assert self._pending is not None
        digest = self._pending[1]
        self._expect_head()
        if incoming.digest == digest:
            self.receiver.vector(digest, incoming.vector)
        elif len(incoming.senders) > 1:  # nobody can prove which of them sent wrong bytes
            self._partials.reject(digest)
            self.receiver.retransmission_needed(digest)
        else:
            self._fail(Malformed("a vector whose bytes do not hash to its digest"))

    def _expect_head(self) -> None:
        self._pending = self._incoming = self._frames = self._expansion = None
        self._waiting = False
        self._buffer, self._filled = memoryview(self._head), 0
