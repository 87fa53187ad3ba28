"""Compresses and expands long vectors in threads, while the event loop sends and receives their other frames.

Each channel has its own thread, and a bounded queue of frames. No job waits for the loop or a peer.
"""

import asyncio
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial
from threading import Lock
from typing import Protocol

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import WireVector
from p2pnode.errors import LinkError, Malformed, P2PNodeError
from p2pnode.network.compression import PIECE_BYTES, Compressor, expanded

INLINE_BYTES_MAX = 4 * PIECE_BYTES
"""The loop itself handles a vector of so many bytes. That takes about as long as the hand-over to a thread and back."""

BATCH_BYTES = 16 * PIECE_BYTES
"""Bytes of a vector that one job compresses, and one write sends. Each hand-over costs two wake-ups."""

WAITING_FRAMES_MAX = 32
"""Frames of one channel that wait for their expansion. The channel then stops reading. A job takes half of them."""

_BATCH_WAIT_S = 0.05
"""Seconds that a frame waits for others to fill a job, at most. So a slow link still reports each frame's progress."""

_SHARED: dict[int, dict[int, asyncio.Future[bytes]]] = {}
"""The batches of a vector by their offset, under its id. They end with it, and are never much longer."""


def _started[T](job: Callable[[], T], thread: Executor | None) -> asyncio.Future[T]:
    """Start a job in a thread. It runs at once if there is none, or if that takes no more jobs."""
    loop = asyncio.get_running_loop()
    if thread is not None:
        try:
            return loop.run_in_executor(thread, job)
        except RuntimeError:  # the interpreter exits, while a node in the background still serves its peers
            pass
    future: asyncio.Future[T] = loop.create_future()
    future.set_result(job())
    return future


def _compressed(compressor: Compressor, part: WireVector) -> bytes:
    frames = b"".join(compressor.frames(part, 0))
    scratch.touched(part)
    return frames


class Compression:
    """Compresses a vector from byte `offset` on for one channel, one batch ahead of the link.

    All channels share the batches of a whole vector in memory, so a node compresses its update once for all its peers.
    `on_ready` is called when a batch that `take` has missed is ready.
    """

    def __init__(self, vector: WireVector, offset: int, thread: Executor, on_ready: Callable[[], None]) -> None:
        self._vector, self._begin = vector, offset
        self._compressor = Compressor()
        self._thread = thread if len(vector) - offset > INLINE_BYTES_MAX else None
        self._wake: Callable[[object], None] = lambda _: on_ready()
        self._batches: dict[int, asyncio.Future[bytes]] = {}
        self._shared = not offset and not scratch.has_file(vector)
        if self._shared:
            if id(vector) not in _SHARED:
                weakref.finalize(vector, _SHARED.pop, id(vector), None).atexit = False
            self._batches = _SHARED.setdefault(id(vector), {})

    def take(self) -> bytes | None:
        """The frames of the next `BATCH_BYTES` bytes, or None while a thread compresses them.

        Raises:
            LinkError: if that has failed, as it does without memory. The next link tries again.
        """
        batch = self._batch(self._begin)
        if not batch.done():
            batch.remove_done_callback(self._wake)
            batch.add_done_callback(self._wake)
            return None
        if not self._shared or batch.exception():
            del self._batches[self._begin]
        if error := batch.exception():
            raise LinkError(f"cannot compress a vector: {error!r}")
        self._begin += BATCH_BYTES
        if self._begin < len(self._vector):
            self._batch(self._begin)
        return batch.result()

    def _batch(self, begin: int) -> asyncio.Future[bytes]:
        batch = self._batches.get(begin)
        # A vector may outlive a loop, and that loop's unfinished futures never finish.
        if batch is None or not (batch.done() or batch.get_loop() is asyncio.get_running_loop()):
            job = partial(_compressed, self._compressor, self._vector[begin : begin + BATCH_BYTES])
            batch = self._batches[begin] = _started(job, self._thread)
        return batch


class Target(Protocol):
    """The memory of a vector that is being received."""

    @property
    def free(self) -> memoryview: ...

    def advance(self, nbytes: int) -> None: ...


class Expansion:
    """Expands the frames of the last `nbytes` bytes of a vector into `target`, in their order and one job at a time.

    After each job, the loop calls `on_expanded` with the job's error, if it had one. No thread uses `target` during
    that call, or after `stop`. The last piece is written but not counted, so only the channel completes a vector.
    """

    def __init__(
        self, target: Target, nbytes: int, thread: Executor, on_expanded: Callable[[P2PNodeError | None], None]
    ) -> None:
        self.last_bytes = 0
        """Bytes of the last piece, once it is written."""
        self._target, self._on_expanded = target, on_expanded
        self._thread = thread if nbytes > INLINE_BYTES_MAX else None
        self._missing = nbytes
        """Bytes whose frames have not been added."""
        self._waiting: deque[tuple[memoryview, int, bool]] = deque()
        """Each frame, the bytes of its piece, and whether it is the last."""
        self._lock = Lock()
        self._running = False
        self._timer: asyncio.TimerHandle | None = None

    @property
    def full(self) -> bool:
        """Whether the channel must stop reading. It also stops after the last frame, so vectors arrive in order."""
        return not self._missing or len(self._waiting) >= WAITING_FRAMES_MAX

    def add(self, frame: memoryview, nbytes: int) -> None:
        """Queue the frame of the next `nbytes` bytes."""
        self._missing -= nbytes
        self._waiting.append((frame, nbytes, not self._missing))
        if self._thread is None:
            self._on_expanded(self._expand(1))
        else:
            self._schedule()

    def stop(self) -> P2PNodeError | None:
        """Take `target` back from the threads, with all frames that have arrived. Returns the error of a wrong one.

        The call blocks while these frames are expanded, a few milliseconds at most.
        """
        self._cancel_timer()
        error = self._expand(WAITING_FRAMES_MAX)
        with self._lock:
            self._waiting.clear()  # a job that begins later finds nothing to write
        return error

    def _schedule(self) -> None:
        if self._running or not self._waiting:
            return
        if not self._missing or len(self._waiting) >= WAITING_FRAMES_MAX // 2:
            self._start()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_BATCH_WAIT_S, self._start)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start(self) -> None:
        self._cancel_timer()
        self._running = True
        _started(partial(self._expand, WAITING_FRAMES_MAX // 2), self._thread).add_done_callback(self._finished)

    def _finished(self, job: asyncio.Future[P2PNodeError | None]) -> None:
        self._on_expanded(job.result())
        self._running = False
        self._schedule()

    def _expand(self, frames: int) -> P2PNodeError | None:
        """Expand up to so many frames. A wrong one stays first in the queue, so no later piece takes its place."""
        with self._lock:
            for _ in range(min(frames, len(self._waiting))):
                frame, nbytes, last = self._waiting[0]
                try:
                    self._target.free[:nbytes] = expanded(frame, nbytes)
                except Malformed as fault:
                    return fault
                except Exception as error:  # such as a lack of memory; the channel must not wait for this job for ever
                    return LinkError(f"cannot expand a vector: {error!r}")
                if last:
                    self.last_bytes = nbytes
                else:
                    self._target.advance(nbytes)
                self._waiting.popleft()
        return None
