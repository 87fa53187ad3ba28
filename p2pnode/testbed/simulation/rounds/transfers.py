"""Simulates transfers that take time in proportion to their bytes.

The protocol sees the lengths of a nominal model, while a few real bytes stand in for them. So a large model costs no
CPU time. As on a real link, a transfer's head comes first, and the receiver learns of its progress.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import ceil, inf

from p2pnode.arrays.vectors import WireVector
from p2pnode.node.events import VectorIncomplete, VectorSend
from p2pnode.protocols.header import Digest, PeerId
from p2pnode.storage.vector_store import Admission
from p2pnode.testbed.attacks.rounds.delays import Throttle
from p2pnode.testbed.simulation.links import Beginning, VectorLink
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.process import Process

PROGRESS_S = 0.1
"""Seconds between two reports of progress, as in a real node."""

BURSTS_MAX = 3
"""Parts in which a transfer arrives, at most, unless the network is timely."""


@dataclass(slots=True, eq=False)
class _Body:
    """The bytes behind a head that has arrived. `filled` of `nbytes` were there at the time `since`."""

    nbytes: int
    wanted: bool
    filled: int
    since: float
    bytes_per_s: float
    throttled: bool

    def filled_at(self, now: float) -> int:
        return min(self.filled + int((now - self.since) * self.bytes_per_s), self.nbytes - 1)


@dataclass(slots=True, eq=False)
class _Stream(VectorLink):
    """A link with the body of its first transfer, and the one transfer that its sender throttles."""

    body: _Body | None = None
    throttled: tuple[VectorSend, float] | None = None


class PacedNetwork(SimulatedNetwork):
    """A network whose nodes take only the bytes that they asked for."""

    _nominal: Mapping[int, int]
    """The length that the protocol sees, by the real length."""

    _update_bytes: int
    """The nominal bytes that take `Speeds.vector_s`."""

    def _nbytes(self, vector: WireVector) -> int:
        return self._nominal.get(vector.nbytes, vector.nbytes)

    def _transfer(self, process: Process, sent: VectorSend, throttle: Throttle | None) -> None:
        """Queue a transfer, whose offset is nominal."""
        me, peer, nbytes = process.member, sent.to, self._nbytes(sent.vector)
        if (me, peer) in self._cut or process not in self._endpoints[me, peer]:
            return
        sent = sent if sent.offset < nbytes else replace(sent, offset=0)
        self.bytes += sent.vector.nbytes * (nbytes - sent.offset) // nbytes
        for target in self._endpoints[peer, me]:
            link = target.incoming.setdefault(me, _Stream(target.epoch))
            assert isinstance(link, _Stream)
            if throttle is not None:
                link.throttled = sent, throttle.bytes_per_s
                if (body := link.body) is not None and body.throttled:
                    self._begin_body(target, me, link, body.filled_at(self.now), wanted=body.wanted)
            link.queue.append((sent, sent.vector, self.now))
            if len(link.queue) == 1:
                self._next_vector(target, me, link)

    def _next_vector(self, process: Process, source: PeerId, link: VectorLink) -> None:
        if link.queue:
            at = link.queue[0][2] + self._rushed(self._delays.vector() * self.speeds.message_s, source, process.member)
            self.at(max(at, self.now), self._vector_arrives, process, source, link, link.epoch)

    def _receive(self, process: Process, source: PeerId, link: VectorLink, admission: Admission) -> None:
        assert isinstance(link, _Stream)
        sent, wanted = link.queue[0][0], admission is Admission.TAKE
        if wanted and sent.offset and process.core.partials.resume(sent.digest, source, sent.offset) is None:
            self._enqueue(process, VectorIncomplete(source, sent.digest))
            wanted = False
        self._begin_body(process, source, link, sent.offset, wanted=wanted)

    def _begin_body(self, process: Process, source: PeerId, link: _Stream, filled: int, *, wanted: bool) -> None:
        sent, vector, _ = link.queue[0]
        nbytes, speeds = self._nbytes(vector), self.speeds
        update_s = self._rushed(self._delays.vector() * speeds.vector_s, source, process.member)
        rate = self._update_bytes / max(update_s, 1e-9)
        throttled = link.throttled is not None and link.throttled[0] is sent
        if link.throttled is not None and throttled:
            rate = min(rate, link.throttled[1])
        link.body = body = _Body(nbytes, wanted, filled, self.now, rate, throttled)
        seconds = (nbytes - filled) / rate if rate else inf
        if seconds < inf:
            parts = max(1, ceil(seconds / PROGRESS_S)) if wanted else 1
            parts = parts if speeds.timely else min(parts, BURSTS_MAX)
            self.at(self.now + seconds / parts, self._progress, process, source, link, body, parts, seconds / parts)

    def _progress(self, process: Process, source: PeerId, link: _Stream, body: _Body, parts: int, each: float) -> None:
        """The first of the remaining `parts` arrives. Each takes so many seconds."""
        if process.incoming.get(source) is not link or link.body is not body:
            return
        if (source, process.member) in self.blocked:
            self._held_back.append((self._progress, (process, source, link, body, parts, each)))
            return
        sent, vector, sent_at = link.queue[0]
        if parts > 1:
            body.filled, body.since = body.filled + (body.nbytes - body.filled) // parts, self.now
            self._receiving(process, source, sent.digest, body.filled)
            left = parts - 1 if process.rounds.downloads.wants(sent.digest) else 1  # else reports change nothing
            each *= parts - left
            self.at(self.now + each, self._progress, process, source, link, body, left, each)
            return
        link.queue.popleft()
        link.body = None
        if body.wanted:
            self._deliver(process, source, sent, sent.digest, sent_at)
            process.core.partials.drop(sent.digest)
            self._store_vector(process, source, sent, vector)
        self._next_vector(process, source, link)

    def _receiving(self, process: Process, source: PeerId, digest: Digest, filled: int) -> None:
        """Reports to the node that so many bytes of a transfer have arrived."""
        raise NotImplementedError

    def _cut_vector(self, process: Process, source: PeerId) -> None:
        link = process.incoming.pop(source, None)
        body = link.body if isinstance(link, _Stream) else None
        if link is not None and body is not None and body.wanted and (filled := body.filled_at(self.now)):
            process.core.partials.keep(source, link.queue[0][0].digest, Beginning(filled, {source}))
