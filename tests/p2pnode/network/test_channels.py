"""Both channels over a fake transport: any split of the bytes, any admission, any full write buffer."""

import asyncio
import functools
import struct
import tracemalloc

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.arrays.vectors import digest_of
from p2pnode.errors import FrameTooLarge, LinkError, Malformed
from p2pnode.network.channels import ControlChannel, VectorChannel
from p2pnode.network.codec import MESSAGE_BYTES_MAX
from p2pnode.network.rate_limits import PeerRateLimiter, RateLimits
from p2pnode.protocols.header import Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission
from tests.loopback import until

MIB = 2**20
HEAD_BYTES = struct.calcsize(">QBHQQ32s")
BACKLOG = MIB


def in_event_loop(test):
    @functools.wraps(test)
    def run(**arguments):
        asyncio.run(test(**arguments))

    return run


class FakeTransport(asyncio.Transport):
    """Keeps what the channel writes."""

    def __init__(self):
        super().__init__()
        self.written = []
        self.unsent = 0
        self.high = None
        self.reading = True
        self.aborted = False

    def write(self, data):
        assert not self.aborted
        self.written.append(bytes(data))

    def get_write_buffer_size(self):
        return self.unsent

    def set_write_buffer_limits(self, high=None, low=None):
        self.high = high

    def is_closing(self):
        return self.aborted

    def abort(self):
        self.aborted = True

    def is_reading(self):
        return self.reading

    def pause_reading(self):
        assert self.reading
        self.reading = False

    def resume_reading(self):
        assert not self.reading
        self.reading = True

    @property
    def bytes(self):
        return b"".join(self.written)


class Receiver:
    """Answers with one admission for all vectors, or with one by digest, and keeps what it receives."""

    def __init__(self, admission=Admission.TAKE):
        self.admission = admission
        self.messages, self.asked, self.vectors, self.ends, self.retransmissions = [], [], [], [], []

    def message(self, data):
        if data == b"bad":
            raise Malformed("no message")
        self.messages.append(data)

    def admit_vector(self, slot, digest, nbytes):
        self.asked.append((slot, digest, nbytes))
        return self.admission.get(digest, Admission.TAKE) if isinstance(self.admission, dict) else self.admission

    def vector(self, digest, vector):
        self.vectors.append((digest, vector))

    def retransmission_needed(self, digest):
        self.retransmissions.append(digest)

    def lost(self, reason):
        self.ends.append(reason)

    @property
    def digests(self):
        return [digest for digest, _ in self.vectors]


def limited(messages=1e9, nbytes=1e12, vectors=1e9):
    return PeerRateLimiter(RateLimits(messages, nbytes, vectors))


def control(limiter=None):
    receiver, transport = Receiver(), FakeTransport()
    channel = ControlChannel(receiver, limiter or limited(), BACKLOG)
    channel.connection_made(transport)
    return channel, receiver, transport


def vectors(admission=Admission.TAKE, limiter=None, partials=None, peer=0):
    receiver, transport = Receiver(admission), FakeTransport()
    partials = PartialTransfers() if partials is None else partials
    channel = VectorChannel(receiver, limiter or limited(), BACKLOG, partials, peer)
    channel.connection_made(transport)
    return channel, receiver, transport


def framed(*messages):
    return b"".join(struct.pack(">I", len(message)) + message for message in messages)


def vector(seed, length=1000):
    return np.random.default_rng(seed).standard_normal(length).astype(np.float32)


def on_wire(each, slot=(0, 0, 0), offset=0):
    head = struct.pack(">QBHQQ32s", *slot, each.nbytes, offset, digest_of(each))
    return head + each.tobytes()[offset:]


def feed(channel, transport, data, pieces=None):
    """Give the channel bytes as a transport does, while it reads; return those that it did not read."""
    pieces = pieces or iter(lambda: len(data) + 1, 0)
    while data and transport.reading and not transport.aborted:
        buffer = channel.get_buffer(-1)
        assert len(buffer) > 0, "a transport fails on an empty buffer"
        size = min(len(buffer), next(pieces), len(data))
        buffer[:size] = data[:size]
        channel.buffer_updated(size)
        data = data[size:]
    return data


async def feed_all(channel, transport, data):
    while data := feed(channel, transport, data):
        await until(lambda: transport.reading or transport.aborted, "the channel reads on")
        if transport.aborted:
            return


def piece_sizes(data):
    """Sizes of reads, without end."""
    sizes = data.draw(st.lists(st.integers(1, 97) | st.integers(1000, 5000), min_size=1, max_size=8))
    while True:
        yield from sizes


def peak_of(act):
    tracemalloc.start()
    try:
        act()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def assert_closed_for(error, channel, receiver, transport):
    assert transport.aborted
    channel.connection_lost(None)
    assert [type(reason) for reason in receiver.ends] == [error]
    assert channel.closed.is_set()


# Messages.


def test_receiver_gets_what_the_sender_sends_up_to_the_largest_message():
    sender, _, transport = control()
    channel, receiver, _ = control()
    messages = [b"one", b"", b"x" * MESSAGE_BYTES_MAX]
    for message in messages:
        sender.send(message)
    channel.data_received(transport.bytes)
    assert receiver.messages == messages
    assert sender.bytes_sent == channel.bytes_received == len(transport.bytes)


@pytest.mark.parametrize("length", [MESSAGE_BYTES_MAX + 1, 2**32 - 1])
def test_frame_over_the_limit_closes_the_channel_before_it_is_read(length):
    channel, receiver, transport = control()
    channel.data_received(framed(b"good") + struct.pack(">I", length))
    assert receiver.messages == [b"good"]
    assert_closed_for(FrameTooLarge, channel, receiver, transport)


@pytest.mark.parametrize("paused", [False, True])
def test_malformed_message_closes_the_channel_when_it_is_handled(paused):
    channel, receiver, transport = control()
    channel.pause(paused)
    channel.data_received(framed(b"good", b"bad", b"after"))
    assert transport.aborted is not paused
    channel.pause(False)
    assert receiver.messages == [b"good"]
    assert_closed_for(Malformed, channel, receiver, transport)


def test_backlog_of_messages_over_the_limit_closes_the_channel():
    channel, receiver, transport = control()
    transport.unsent = BACKLOG
    channel.send(b"just fits")
    assert not transport.aborted
    transport.unsent = BACKLOG + 1
    channel.send(b"one too many")
    assert transport.aborted
    channel.send(b"after the end")  # is no error
    assert_closed_for(LinkError, channel, receiver, transport)


def test_pause_and_resume_are_idempotent_and_leave_a_closing_channel_alone():
    channel, _, transport = control()
    for paused in (True, True, False, False, True):
        channel.pause(paused)
        assert transport.reading is not paused
    channel.close()
    channel.pause(False)
    assert not transport.reading


def test_pause_by_a_message_takes_effect_before_the_next_one():
    channel, receiver, transport = control()
    handle = receiver.message
    receiver.message = lambda data: (handle(data), channel.pause(data == b"stop"))
    channel.data_received(framed(b"one", b"stop", b"two", b"stop", b"three"))
    assert receiver.messages == [b"one", b"stop"]
    channel.pause(False)
    assert receiver.messages == [b"one", b"stop", b"two", b"stop"]
    assert not transport.reading
    channel.pause(False)
    assert len(receiver.messages) == 5
    assert transport.reading


# Rate limits.


@pytest.mark.parametrize("limits", [{"messages": 4}, {"nbytes": 32}])
@in_event_loop
async def test_peer_over_its_limits_is_not_read_until_its_tokens_refill(limits):
    channel, receiver, transport = control(limited(**limits))
    messages = [b"%04d" % number for number in range(7)]
    channel.data_received(framed(*messages))
    assert receiver.messages == messages[:5], "the message that exceeds the limit is the last"
    assert not transport.reading
    channel.pause(True)
    channel.pause(False)
    assert not transport.reading, "a resumed channel stays throttled"
    await until(lambda: len(receiver.messages) == 7 and transport.reading)
    assert receiver.messages == messages
    assert receiver.ends == []


@in_event_loop
async def test_discarded_vectors_are_charged_before_they_are_read():
    channel, receiver, transport = vectors(Admission.DISCARD, limited(vectors=2))
    each = vector(1)
    rest = feed(channel, transport, on_wire(each) * 4)
    assert len(receiver.asked) == 3
    assert len(rest) > each.nbytes, "neither the third nor the fourth is read"
    channel.retry()
    assert not transport.reading
    receiver.admission = Admission.TAKE
    await feed_all(channel, transport, rest)
    assert len(receiver.vectors) == 1
    assert not transport.aborted


@in_event_loop
async def test_new_channel_refills_no_tokens_and_a_closed_one_leaves_no_timer():
    limiter = limited(messages=1e-9)
    for messages in ([b"one"], [b"one"]):
        channel, receiver, _ = control(limiter)
        channel.data_received(framed(b"one", b"two"))
        channel.connection_lost(None)
        channel.close()  # as its link does
        assert receiver.messages == messages
    assert [handle for handle in asyncio.get_running_loop()._scheduled if not handle.cancelled()] == []


@in_event_loop
async def test_throttled_messages_outlive_their_connection():
    channel, receiver, _ = control(limited(messages=1e-9))
    channel.data_received(framed(b"one", b"two"))
    channel.connection_lost(None)
    assert (receiver.messages, channel.exhausted) == ([b"one"], False)
    channel._unthrottle()
    assert (receiver.messages, channel.exhausted, receiver.ends) == ([b"one", b"two"], True, [None, None])


# Vectors.


@pytest.mark.long
@settings(max_examples=150)
@given(st.data())
def test_vectors_arrive_bit_exact_wherever_the_stream_is_cut(data):
    odd = np.array([0x7FC00001, 0xFFFFFFFF, 0x80000000, 1, 0x7F800000], np.uint32).view(np.float32)
    sent = [(Slot(3, 1, 2), vector(1, 700)), (Slot(2**63 - 1), vector(2, 1)), (Slot(4, 255, 65535), odd)]
    channel, receiver, transport = vectors()
    stream = b"".join(on_wire(each, slot) for slot, each in sent)
    assert feed(channel, transport, stream, piece_sizes(data)) == b""
    assert receiver.asked == [(slot, digest_of(each), each.nbytes) for slot, each in sent]
    assert receiver.digests == [digest_of(each) for _, each in sent]
    assert [got.tobytes() for _, got in receiver.vectors] == [each.tobytes() for _, each in sent]


@pytest.mark.parametrize("dtype", [np.uint16, np.float16])
def test_vectors_with_two_byte_elements_can_be_read_in_place(dtype):
    odd = np.arange(7, dtype=dtype)
    channel, receiver, transport = vectors()
    feed(channel, transport, on_wire(odd) + on_wire(vector(1)))
    (_, first), (_, second) = receiver.vectors
    assert receiver.asked[0][2] == 14
    assert first.view(dtype).tolist() == odd.tolist()
    assert second.view(np.float32).tobytes() == vector(1).tobytes()


def test_each_vector_is_received_into_its_own_final_memory():
    each = vector(1)
    channel, receiver, transport = vectors()
    wire = on_wire(each)
    feed(channel, transport, wire[:HEAD_BYTES])
    buffer = np.frombuffer(channel.get_buffer(-1), np.uint8)
    assert buffer.nbytes == each.nbytes
    feed(channel, transport, wire[HEAD_BYTES:] + on_wire(vector(2)))
    (_, one), (_, other) = receiver.vectors
    assert buffer.ctypes.data == one.ctypes.data
    assert not np.shares_memory(one, other)


@pytest.mark.parametrize("admission", [Admission.TAKE, Admission.DISCARD])
def test_waiting_vector_stays_on_the_wire_until_it_is_admitted(admission):
    each, after = vector(1), vector(2)
    channel, receiver, transport = vectors(Admission.WAIT)
    rest = feed(channel, transport, on_wire(each) + on_wire(after))
    assert len(rest) == each.nbytes + HEAD_BYTES + after.nbytes
    channel.retry()
    assert not transport.reading
    assert len(receiver.asked) == 2
    receiver.admission = {digest_of(each): admission}
    channel.retry()
    assert feed(channel, transport, rest) == b""
    assert receiver.digests == [digest_of(each), digest_of(after)][admission is Admission.DISCARD :]
    asked = len(receiver.asked)
    channel.retry()
    assert len(receiver.asked) == asked, "no vector waits"


@pytest.mark.long
@settings(max_examples=60)
@given(st.data(), st.integers(1, 40_000))
def test_discarded_vector_is_read_to_its_last_byte_and_no_further(data, length):
    discarded, wanted = vector(1, length), vector(2, 50)
    offset = data.draw(st.integers(0, discarded.nbytes))
    channel, receiver, transport = vectors({digest_of(discarded): Admission.DISCARD})
    stream = on_wire(discarded, offset=offset) + on_wire(wanted)
    assert feed(channel, transport, stream, piece_sizes(data)) == b""
    assert [got.tobytes() for _, got in receiver.vectors] == [wanted.tobytes()]
    assert receiver.retransmissions == []


@pytest.mark.parametrize(("admission", "offset"), [(Admission.REFUSE, 0), *((each, 4001) for each in Admission)])
def test_refused_vector_and_offset_beyond_the_end_close_the_channel(admission, offset):
    channel, receiver, transport = vectors(admission)
    feed(channel, transport, on_wire(vector(1), offset=offset))
    channel.retry()
    assert receiver.vectors == []
    assert_closed_for(Malformed, channel, receiver, transport)


def test_vector_that_waits_on_a_closed_channel_is_forgotten():
    channel, receiver, transport = vectors(Admission.WAIT)
    feed(channel, transport, on_wire(vector(1)))
    channel.close()
    channel.retry()
    assert len(receiver.asked) == 1


def test_only_an_admitted_vector_takes_memory():
    head = struct.pack(">QBHQQ32s", 0, 0, 0, 2**30, 0, bytes(32))

    def flood(admission):
        channel, _, transport = vectors(admission)
        feed(channel, transport, head + bytes(MIB // 2))

    for admission in (Admission.WAIT, Admission.REFUSE, Admission.DISCARD):
        assert peak_of(lambda admission=admission: flood(admission)) < 4 * MIB
    assert peak_of(lambda: flood(Admission.TAKE)) >= 2**30


@pytest.mark.long
@pytest.mark.parametrize("length", [1000, 3 * MIB // 2 - 512])
@pytest.mark.parametrize("place", [None, 0, 0.5, 1])
def test_vector_is_checked_to_its_last_byte_before_the_next_one_is_read(length, place):
    each, after = vector(1, length), vector(2)
    wire = bytearray(on_wire(each) + on_wire(after))
    if place is not None:
        wire[HEAD_BYTES + int(place * (each.nbytes - 1))] ^= 1

    async def work():
        await feed_all(channel, transport, bytes(wire))

    channel, receiver, transport = vectors()
    asyncio.run(work())
    if place is None:
        assert [got.tobytes() for _, got in receiver.vectors] == [each.tobytes(), after.tobytes()]
    else:
        assert receiver.vectors == []
        assert_closed_for(Malformed, channel, receiver, transport)


@in_event_loop
async def test_reading_pauses_after_each_turn_of_the_loop():
    each = vector(1, MIB)
    wire = on_wire(each)
    channel, receiver, transport = vectors()
    while wire[channel.bytes_received :]:
        before = channel.bytes_received
        feed(channel, transport, wire[before:])
        assert channel.bytes_received - before <= 2 * MIB + HEAD_BYTES
        channel.retry()
        assert receiver.vectors or not transport.reading, "only the next turn resumes it"
        await asyncio.sleep(0)
        assert transport.reading
    assert receiver.vectors[0][1].tobytes() == each.tobytes()


# Interrupted vectors.


@pytest.mark.long
@pytest.mark.parametrize(("closed_here", "next_peer"), [(True, 0), (False, 1)])
def test_stream_cut_anywhere_continues_on_the_next_channel_without_a_byte_sent_twice(closed_here, next_peer):
    sent = vector(1, 40), vector(2, 60), vector(3, 20)
    wire = b"".join(map(on_wire, sent))
    for cut in range(len(wire)):
        partials = PartialTransfers()
        channel, receiver, transport = vectors(partials=partials)
        feed(channel, transport, wire[:cut])
        if closed_here:
            channel.close()
        else:
            channel.connection_lost(None)
        missing = [each for each in sent if digest_of(each) not in receiver.digests]
        rest = b"".join(on_wire(each, offset=partials.offset(digest_of(each), next_peer)) for each in missing)
        channel.connection_lost(None)
        channel, receiver_of_rest, transport = vectors(partials=partials, peer=next_peer)
        assert feed(channel, transport, rest) == b""
        received = [got.tobytes() for _, got in receiver.vectors + receiver_of_rest.vectors]
        assert received == [each.tobytes() for each in sent]
        assert cut + len(rest) <= len(wire) + 2 * HEAD_BYTES
        assert (receiver_of_rest.retransmissions, len(partials)) == ([], 0)


def interrupted(partials, wire, nbytes):
    """Send peer 0's vector up to so many bytes of its body."""
    channel, _, transport = vectors(partials=partials)
    feed(channel, transport, wire[: HEAD_BYTES + nbytes])
    channel.connection_lost(None)


def corrupt(each, place):
    wire = bytearray(on_wire(each))
    wire[HEAD_BYTES + place] ^= 1
    return bytes(wire)


def test_corrupt_vector_from_one_peer_over_two_links_closes_the_channel():
    each, partials = vector(1), PartialTransfers()
    interrupted(partials, corrupt(each, 0), 2000)
    channel, receiver, transport = vectors(partials=partials)
    feed(channel, transport, on_wire(each, offset=2000))
    assert_closed_for(Malformed, channel, receiver, transport)


@pytest.mark.parametrize("place", [0, 100, 1999])
def test_corrupt_vector_from_several_peers_is_requested_again_without_blame(place):
    each, after, partials = vector(1), vector(2), PartialTransfers()
    interrupted(partials, corrupt(each, place), 2000)
    channel, receiver, transport = vectors(partials=partials, peer=1)
    feed(channel, transport, on_wire(each, offset=2000) + on_wire(after))
    assert not transport.aborted
    assert receiver.retransmissions == [digest_of(each)]
    assert receiver.digests == [digest_of(after)], "the channel reads on"
    feed(channel, transport, on_wire(each)[: HEAD_BYTES + 2000])
    channel.connection_lost(None)
    assert partials.offset(digest_of(each), 1) == 2000
    assert partials.offset(digest_of(each), 0) == 0, "only one peer may complete it"
    channel, receiver, transport = vectors(partials=partials, peer=1)
    feed(channel, transport, on_wire(each, offset=2000))
    assert receiver.vectors[0][1].tobytes() == each.tobytes()


@pytest.mark.parametrize("offset", [1, 999, 1001, 4000])
@in_event_loop
async def test_rest_that_does_not_fit_is_charged_and_discarded_and_the_vector_requested_again(offset):
    each, after = vector(1), vector(2)
    partials = PartialTransfers()
    if offset != 1:
        interrupted(partials, on_wire(each), 1000)
    stream = on_wire(each, offset=offset) + on_wire(after)
    channel, receiver, transport = vectors(limiter=limited(vectors=1e-3), partials=partials)
    assert len(feed(channel, transport, stream)) == len(stream) - HEAD_BYTES, "the channel is throttled"
    assert receiver.retransmissions == [digest_of(each)]
    channel, receiver, transport = vectors(partials=partials)
    assert feed(channel, transport, stream) == b""
    assert receiver.digests == [digest_of(after)]
    assert len(partials) == (offset != 1)


# Sending.


@in_event_loop
async def test_vectors_are_written_in_pieces_while_the_transport_has_room():
    """Even one vector larger than the backlog limit."""
    each, small = vector(1, MIB), vector(2)
    stream = on_wire(each) + on_wire(small, Slot(1))
    channel, _, transport = vectors()
    assert transport.high <= MIB
    channel.pause_writing()
    channel.send(Slot(0), digest_of(each), each)
    channel.send(Slot(1), digest_of(small), small)
    assert transport.written == []
    write = transport.write
    transport.write = lambda data: (write(data), channel.pause_writing())
    while len(transport.bytes) < len(stream):
        before = len(transport.bytes)
        channel.resume_writing()
        await asyncio.sleep(0)
        assert before < len(transport.bytes) <= before + 256 * 1024 + HEAD_BYTES
    assert transport.bytes == stream
    assert channel.bytes_sent == len(stream)


@in_event_loop
async def test_fast_link_gets_two_mebibytes_in_each_turn_of_the_loop():
    each = vector(1, 3 * MIB // 2)
    channel, _, transport = vectors()
    channel.send(Slot(0), digest_of(each), each)
    for turn in (1, 2, 3):
        channel.resume_writing()  # begins no second turn
        assert channel.bytes_sent == HEAD_BYTES + turn * 2 * MIB
        await asyncio.sleep(0)
    assert transport.bytes == on_wire(each)


def test_queued_vector_is_neither_copied_nor_queued_twice():
    one, other = vector(1, MIB // 16), vector(2)

    def send():
        for _ in range(5):
            channel.send(Slot(0), digest_of(one), one)
            channel.send(Slot(0), digest_of(other), other)

    async def work():
        assert peak_of(send) < one.nbytes
        channel.resume_writing()
        await asyncio.sleep(0)

    channel, _, transport = vectors()
    channel.pause_writing()
    asyncio.run(work())
    assert transport.bytes == on_wire(one) + on_wire(other)


@in_event_loop
async def test_rest_of_a_vector_is_queued_beside_the_whole_and_counts_its_own_bytes():
    each = vector(1, BACKLOG // 4 - 1000)
    offsets = (each.nbytes - 4, 0, each.nbytes)
    stream = b"".join(on_wire(each, offset=offset) for offset in offsets)
    channel, _, transport = vectors()
    channel.pause_writing()
    for offset in (offsets[0], *offsets):
        channel.send(Slot(0), digest_of(each), each, offset)
    channel.resume_writing()
    await until(lambda: len(transport.bytes) >= len(stream), "all")
    assert transport.bytes == stream


def test_backlog_of_vectors_over_the_limit_closes_the_channel():
    channel, receiver, transport = vectors()
    channel.pause_writing()
    sent = 0
    while not transport.aborted:
        each = vector(sent, MIB // 16)
        channel.send(Slot(sent), digest_of(each), each)
        sent += 1
        assert sent * each.nbytes <= 2 * BACKLOG
    assert (sent - 1) * each.nbytes >= BACKLOG
    assert_closed_for(LinkError, channel, receiver, transport)
    channel.resume_writing()
    assert transport.written == []


@pytest.mark.parametrize(
    ("make", "use"), [(control, lambda channel: channel.send(b"x")), (vectors, lambda channel: channel.retry())]
)
def test_closed_channel_reports_its_end_once_and_ignores_further_calls(make, use):
    channel, receiver, transport = make()
    channel.connection_lost(ConnectionResetError())
    assert receiver.ends == [None], "this node did not close it"
    use(channel)
    channel.close()
    channel.resume()
    assert transport.written == []
