"""Compressed vectors between two channels."""

import asyncio
import struct
import tracemalloc
from compression import zstd

import numpy as np
import pytest

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import digest_of
from p2pnode.errors import Malformed
from p2pnode.network.buffer_pool import RECYCLED_BYTES_MIN, BufferPool
from p2pnode.network.channels import IncomingVector, VectorChannel
from p2pnode.network.compression import FRAME_BYTES_MAX, PIECE_BYTES, Compressor, expanded
from p2pnode.network.pipelines import _SHARED, BATCH_BYTES
from p2pnode.protocols.header import Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission
from tests.loopback import until
from tests.p2pnode.network.test_channels import BACKLOG, HEAD_BYTES, FakeTransport, Receiver, framed, limited

pytestmark = pytest.mark.long


def update(length=3 * PIECE_BYTES + 7, levels=4, seed=0):
    return np.random.default_rng(seed).integers(levels, size=length, dtype=np.uint8)


def channel_of(admission=Admission.TAKE, partials=None):
    partials = PartialTransfers() if partials is None else partials
    channel = VectorChannel(Receiver(admission), limited(), BACKLOG, partials, 0)
    channel.connection_made(FakeTransport())
    return channel


def sent(*vectors, offset=0, compression=True):
    async def send():
        channel = channel_of()
        if not compression:
            channel._compressor.pays = lambda vector: False
        for vector in vectors:
            channel.send(Slot(1), digest_of(vector), vector, offset)
        await until(lambda: not channel._sending and not channel._queue, "all is sent")
        assert channel.bytes_sent == len(channel.transport.bytes)
        return channel.transport.bytes

    return asyncio.run(send())


def receive(channel, stream, seed=0):
    async def feed(stream):
        rng = np.random.default_rng(seed)
        while True:
            await until(lambda: channel.transport.reading or not channel.open, "the channel reads on")
            if not (stream and channel.open):
                return
            room = channel.get_buffer(-1)
            taken = min(len(room), len(stream), int(2 ** rng.uniform(0, 16)))
            assert taken
            room[:taken], stream = stream[:taken], stream[taken:]
            channel.buffer_updated(taken)

    asyncio.run(feed(stream))
    return [vector.tobytes() for _, vector in channel.receiver.vectors]


@pytest.mark.parametrize("seed", range(8))
def test_compressed_and_other_vectors_arrive_whole_wherever_the_stream_is_cut(seed):
    partly_noise = np.concatenate([update(PIECE_BYTES, 256, seed), np.zeros(2 * PIECE_BYTES, np.uint8)])
    vectors = [update(PIECE_BYTES + seed - 3, seed=seed), update(9000, 256, seed), partly_noise, update(5)]
    vectors.insert(seed % 4, update(2 * BATCH_BYTES + seed - 3, seed=seed))
    assert receive(channel_of(), sent(*vectors), seed) == [vector.tobytes() for vector in vectors]


def test_only_updates_that_shrink_are_compressed():
    assert len(sent(update())) < 0.35 * len(update())
    for vector in (update(levels=200), np.zeros(PIECE_BYTES, np.float32)):
        assert sent(vector)[HEAD_BYTES:] == vector.tobytes()


@pytest.mark.parametrize("take", [lambda nbytes: np.empty(nbytes, np.uint8), BufferPool().take], ids=["new", "pooled"])
def test_update_is_compressed_once_for_all_peers_and_its_frames_end_with_it(monkeypatch, take):
    pieces, frame = [], Compressor.frame
    monkeypatch.setattr(Compressor, "frame", lambda self, piece: pieces.append(len(piece)) or frame(self, piece))
    name = id(vector := take(RECYCLED_BYTES_MIN + 2 * BATCH_BYTES))
    vector[:] = update(len(vector))
    assert [receive(channel_of(), sent(vector)) for _ in range(3)] == [[vector.tobytes()]] * 3
    assert sum(pieces) == len(vector)
    assert name in _SHARED
    del vector
    assert name not in _SHARED


def test_codes_shrink_further_than_with_short_matches():
    codes = np.random.default_rng(0).choice(16, PIECE_BYTES, p=[0.7] + [0.02] * 15).astype(np.uint8)
    assert len(Compressor().frame(codes.data)) < 0.98 * len(zstd.compress(codes, 1))


def test_frames_of_a_state_in_a_file_are_not_kept(tmp_path):
    (path := tmp_path / "state").write_bytes(update().tobytes())
    with path.open("rb") as file:
        vector = scratch.mapped(file, 0, len(update()))
    assert len(sent(vector)) < 0.35 * len(vector)
    assert id(vector) not in _SHARED


def test_discarded_vector_is_skipped():
    first, second = update(), update(seed=1)
    assert receive(channel_of({digest_of(first): Admission.DISCARD}), sent(first, second)) == [second.tobytes()]


@pytest.mark.parametrize(("first", "then"), [(True, True), (True, False), (False, True)])
def test_interrupted_vector_continues_in_either_form(first, then):
    vector, partials = update(), PartialTransfers()
    stream = sent(vector, compression=first)
    receive(broken := channel_of(partials=partials), stream[: len(stream) // 2])
    broken.close()
    offset = partials.offset(digest_of(vector), 0)
    assert offset >= PIECE_BYTES
    assert receive(channel_of(partials=partials), sent(vector, offset=offset, compression=then)) == [vector.tobytes()]


PIECE = zstd.compress(bytes(PIECE_BYTES))
HEAD = struct.pack("<IBI", 0xFD2FB528, 0xA0, PIECE_BYTES)
ZEROS, LAST = struct.pack("<I", PIECE_BYTES << 3 | 2), b"\x01\0\0"  # a block of repeated bytes, and an empty last one
WRONG = {
    "empty": framed(b""),
    "too long": struct.pack(">I", FRAME_BYTES_MAX + 1),
    "no frame": framed(b"no frame"),
    "cut": framed(PIECE[:-1]),
    "two frames": framed(PIECE + PIECE),
    "short": framed(zstd.compress(bytes(PIECE_BYTES - 1))),
    "bomb": framed(zstd.compress(bytes(2**24))),
    "bomb that states the right size": framed(HEAD + ZEROS * 1000 + LAST),
    "less than it states": framed(HEAD + LAST),
    "no end": framed(HEAD + ZEROS),
    "no size": framed(zstd.compress(bytes(PIECE_BYTES), options={zstd.CompressionParameter.content_size_flag: 0})),
    "skippable": framed(struct.pack("<II", 0x184D2A50, PIECE_BYTES) + bytes(PIECE_BYTES)),
}


@pytest.mark.parametrize("head", [HEAD, struct.pack("<IBBI", 0xFD2FB528, 0x80, 13 << 3, PIECE_BYTES)])
def test_frame_of_another_compressor_is_read_also_with_a_large_window(head):
    assert expanded(memoryview(head + ZEROS + LAST), PIECE_BYTES) == bytes(PIECE_BYTES)


@pytest.mark.parametrize("name", WRONG)
def test_wrong_frame_closes_the_channel_and_takes_little_memory(name):
    stream, channel = sent(update())[:HEAD_BYTES] + WRONG[name], channel_of()
    tracemalloc.start()
    receive(channel, stream)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert isinstance(channel.failure, Malformed)
    assert peak < 2**21


@pytest.mark.parametrize("compression", [True, False])
@pytest.mark.parametrize("length", [1000, 5 * PIECE_BYTES])
def test_part_that_a_liar_began_with_another_length_costs_the_honest_sender_nothing(length, compression):
    """A member may announce an update with the digest of a state."""
    vector, partials, part = update(), PartialTransfers(), IncomingVector(length)
    part.advance(100)
    partials.keep(1, digest_of(vector), part)
    stream = sent(vector, offset=100, compression=compression) + sent(vector, compression=compression)
    asked, channel = [], channel_of(partials=partials)
    channel.receiver.retransmission_needed = asked.append
    assert receive(channel, stream) == [vector.tobytes()]
    assert (asked, channel.failure, len(partials)) == ([digest_of(vector)], None, 0)
