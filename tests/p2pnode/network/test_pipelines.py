"""Long compressed vectors, with real threads and with one that runs a job only when the test says so."""

import asyncio
import threading
from collections import deque
from concurrent.futures import Executor, Future

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.errors import LinkError, Malformed
from p2pnode.network import channels, pipelines
from p2pnode.network.compression import PIECE_BYTES, Compressor
from p2pnode.network.pipelines import BATCH_BYTES, WAITING_FRAMES_MAX
from p2pnode.protocols.header import Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from tests.loopback import until
from tests.p2pnode.network.test_channels import HEAD_BYTES, feed, feed_all, framed, in_event_loop, on_wire, vectors

JOB_FRAMES = WAITING_FRAMES_MAX // 2


class HeldThread(Executor):
    def __init__(self):
        self.jobs = deque()

    def submit(self, job):
        self.jobs.append((job, future := Future()))
        return future

    def run(self):
        """Run the next job. The loop learns of its end only in a later turn."""
        job, future = self.jobs.popleft()
        future.set_result(job())

    async def step(self):
        self.run()
        for _ in range(3):
            await asyncio.sleep(0)


@pytest.fixture
def held(monkeypatch):
    """The thread of all channels. No timer starts a job."""
    thread = HeldThread()
    monkeypatch.setattr(channels, "ThreadPoolExecutor", lambda *_, **__: thread)
    monkeypatch.setattr(pipelines, "_BATCH_WAIT_S", 1e6)
    return thread


def update(pieces):
    return np.random.default_rng(pieces).integers(4, size=pieces * PIECE_BYTES, dtype=np.uint8)


def parts_of(vector, offset=0):
    """The head and the frames of a compressed vector."""
    head = channels._VECTOR_HEAD.pack(0, 0, 0, len(vector), offset + 2**63, digest_of(vector))
    return [head, *Compressor().frames(vector, offset)]


def stream_of(vector, offset=0):
    return b"".join(parts_of(vector, offset))


def received(receiver):
    return [digest_of(vector) for _, vector in receiver.vectors]


@in_event_loop
async def test_threads_do_all_the_work_on_a_long_vector_and_end_with_their_connections(monkeypatch):
    vector, threads, frame, expanded = update(50), [], Compressor.frame, pipelines.expanded
    for owner, name, call in ((Compressor, "frame", frame), (pipelines, "expanded", expanded)):
        monkeypatch.setattr(owner, name, lambda *a, call=call: threads.append(threading.current_thread()) or call(*a))
    (sender, _, wire), (channel, receiver, transport) = vectors(), vectors()
    sender.send(Slot(0), digest_of(vector), vector)
    await until(lambda: not sender._sending, "all is sent")
    await feed_all(channel, transport, wire.bytes)
    await until(lambda: receiver.vectors, "the vector")
    assert (received(receiver), len(threads)) == ([digest_of(vector)], 100)
    assert threading.current_thread() not in threads
    sender.connection_lost(None)
    channel.connection_lost(None)
    await until(lambda: not any(thread.is_alive() for thread in threads), "the threads end")


@in_event_loop
async def test_batch_is_on_all_links_while_the_next_one_is_compressed_once(held):
    vector, after, ends = update(40), np.zeros(3, np.float32), [vectors() for _ in range(3)]
    for channel, _, _ in ends:
        channel.send(Slot(0), digest_of(vector), vector)
        channel.send(Slot(0), digest_of(after), after)
    for frames in (0, 16, 32):
        for channel, _, transport in ends:
            channel.send_beat(1, 1)
            assert transport.bytes == b"".join(parts_of(vector)[: 1 + frames])
        assert len(held.jobs) == 1
        await held.step()
    assert not held.jobs
    assert {transport.bytes for _, _, transport in ends} == {stream_of(vector) + on_wire(after)}


@in_event_loop
async def test_full_link_has_one_batch_compressed_ahead(held):
    vector, (channel, _, transport) = update(40), vectors()
    channel.send(Slot(0), digest_of(vector), vector, 1)
    transport.write = lambda data: channel.pause_writing()
    await held.step()
    await held.step()
    assert not held.jobs
    assert list(channel._compression._batches) == [1 + BATCH_BYTES]


@in_event_loop
async def test_batch_outlives_the_channel_that_began_it():
    vector, (first, _, _), (second, _, transport) = update(20), vectors(), vectors()
    first._thread.submit((gate := threading.Event()).wait)
    for channel in (first, second):
        channel.send(Slot(0), digest_of(vector), vector)
    first.connection_lost(None)
    gate.set()
    await until(lambda: not second._sending, "all is sent")
    assert transport.bytes == stream_of(vector)


def test_batch_that_an_ended_loop_left_unfinished_is_compressed_again(held):
    async def send(jobs):
        channel, _, transport = vectors()
        channel.send(Slot(0), digest_of(vector), vector)
        for _ in range(jobs):
            await held.step()
        held.jobs.clear()
        return transport.bytes

    vector = update(8)
    assert len(asyncio.run(send(0))) == HEAD_BYTES
    assert asyncio.run(send(1)) == stream_of(vector)


@in_event_loop
async def test_vector_still_travels_when_the_process_starts_no_more_jobs():
    vector, (sender, _, wire), (channel, receiver, transport) = update(20), vectors(), vectors()
    sender._thread.shutdown()
    channel._thread.shutdown()
    sender.send(Slot(0), digest_of(vector), vector)
    await feed_all(channel, transport, wire.bytes)
    await until(lambda: receiver.vectors, "the vector")


@in_event_loop
async def test_flood_of_frames_stays_on_the_wire_and_so_does_the_next_vector(held):
    vector, after = np.zeros(5 * JOB_FRAMES * PIECE_BYTES, np.uint8), np.zeros(3, np.float32)
    channel, receiver, transport = vectors()
    rest, frame_bytes = stream_of(vector) + on_wire(after), len(parts_of(vector)[1])
    for jobs in range(5):
        while rest != (rest := feed(channel, transport, rest)):
            await asyncio.sleep(0)
        channel.resume()
        assert (transport.reading, channel.reading, len(held.jobs), receiver.vectors) == (False, False, 1, [])
        assert channel.receiving == (jobs * JOB_FRAMES * PIECE_BYTES, len(vector))
        assert (channel.bytes_received - HEAD_BYTES) // frame_bytes == min(jobs + 2, 5) * JOB_FRAMES
        await held.step()
    assert feed(channel, transport, rest) == b""
    assert received(receiver) == [digest_of(vector), digest_of(after)]


@in_event_loop
async def test_slow_link_reports_the_progress_of_each_frame(monkeypatch):
    monkeypatch.setattr(channels, "_PROGRESS_EVERY_S", 0)
    (channel, _, transport), reports = vectors(), []
    channel._on_progress = lambda digest, filled: reports.append(filled)
    for count, part in enumerate(parts_of(update(20))[:4]):
        feed(channel, transport, part)
        await until(lambda count=count: len(reports) == count, "a report")
    assert reports == [PIECE_BYTES, 2 * PIECE_BYTES, 3 * PIECE_BYTES]


@pytest.mark.parametrize(("frames", "ran"), [(3, 0), (20, 0), (20, 1), (24, 0), (24, 2)])
@in_event_loop
async def test_closed_channel_keeps_all_frames_but_the_last_and_its_jobs_write_no_more(held, frames, ran):
    vector, partials = update(24), PartialTransfers()
    channel, receiver, transport = vectors(partials=partials)
    feed(channel, transport, b"".join(parts_of(vector)[: 1 + frames]))
    if ran > 1:
        await held.step()
    if ran:
        held.run()
    channel.close()
    offset = partials.offset(digest_of(vector), 0)
    assert offset == min(frames, 23) * PIECE_BYTES
    successor, receiver_of_rest, transport = vectors(partials=partials)
    late, held.jobs = held.jobs, deque()
    feed(successor, transport, on_wire(vector, offset=offset)[: HEAD_BYTES + 1])
    successor._incoming.free[:] = bytes(len(successor._incoming.free))
    for job, future in late:
        future.set_result(job())
    await asyncio.sleep(0)
    assert not successor._incoming.vector[offset + 1 :].any()
    await feed_all(successor, transport, vector.tobytes()[offset + 1 :])
    assert (received(receiver), received(receiver_of_rest), channel.failure) == ([], [digest_of(vector)], None)


@in_event_loop
async def test_close_waits_for_the_thread_that_is_in_the_middle_of_a_frame(monkeypatch):
    vector, partials, inside, closing = update(24), PartialTransfers(), threading.Event(), threading.Event()
    expanded, cancel = pipelines.expanded, pipelines.Expansion._cancel_timer
    monkeypatch.setattr(pipelines, "expanded", lambda *frame: (inside.set(), closing.wait(), expanded(*frame))[2])
    channel, _, transport = vectors(partials=partials)
    feed(channel, transport, b"".join(parts_of(vector)[: 1 + 20]))
    inside.wait()
    monkeypatch.setattr(pipelines.Expansion, "_cancel_timer", lambda self: (cancel(self), closing.set()))
    channel.close()
    channel._thread.shutdown()
    part = partials.resume(digest_of(vector), 0, 20 * PIECE_BYTES)
    assert part.digest == digest_of(part.vector[: part.filled]) == digest_of(vector[: 20 * PIECE_BYTES])


@pytest.mark.parametrize("hangs_up", [False, True])
@in_event_loop
async def test_wrong_frame_is_blamed_and_no_later_piece_takes_its_place(held, hangs_up):
    vector, partials = update(24), PartialTransfers()
    channel, receiver, transport = vectors(partials=partials)
    parts = parts_of(vector)
    feed(channel, transport, b"".join([*parts[:3], framed(b"no frame"), *parts[4:20]]))
    if not hangs_up:
        await held.step()
        assert transport.aborted
    channel.connection_lost(None)
    assert [type(reason) for reason in receiver.ends] == [Malformed]
    assert partials.offset(digest_of(vector), 0) == 2 * PIECE_BYTES


@pytest.mark.parametrize("sends", [False, True])
@in_event_loop
async def test_failure_of_the_thread_closes_the_channel_without_blame(monkeypatch, sends):
    def fail(*_):
        raise MemoryError

    vector, (channel, _, transport) = update(8), vectors()
    monkeypatch.setattr(pipelines, "_compressed" if sends else "expanded", fail)
    if sends:
        channel.send(Slot(0), digest_of(vector), vector)
    else:
        feed(channel, transport, stream_of(vector))
    await until(lambda: transport.aborted, "the channel closes")
    assert type(channel.failure) is LinkError
    assert not pipelines._SHARED.get(id(vector))


@in_event_loop
async def test_halted_channel_delivers_no_vector(held):
    channel, receiver, transport = vectors()
    feed(channel, transport, stream_of(update(8)))
    channel.halt()
    await held.step()
    assert receiver.vectors == []
