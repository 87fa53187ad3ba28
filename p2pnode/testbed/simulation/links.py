"""Links between simulated nodes: message delays, losses and duplicates, and ordered vectors."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from p2pnode.arrays.vectors import WireVector
from p2pnode.node.events import Event, VectorSend
from p2pnode.protocols.header import PeerId

RETRANSMIT_S = 3.0
LOSS = 0.1
DUPLICATES = 0.1


@dataclass(frozen=True, slots=True)
class Delivery:
    """A delivery of an event or a vector, in virtual seconds. `source` equals `to` for local events."""

    time: float
    source: PeerId
    to: PeerId
    payload: Event | VectorSend
    sent_at: float


class MessageDelays:
    """Draws the delays, losses and duplicates on all links of a run.

    A message takes one virtual second on average. Some runs lose and retransmit messages, some duplicate them, and some
    deliver the messages of a link in order. Vectors always arrive in order.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        draws: list[Callable[[], float]] = [
            partial(random.expovariate, 1.0),
            partial(random.uniform, 0.0, 2.0),
            lambda: random.paretovariate(2.0) / 2.0,
        ]
        self._draw = random.choice(draws)
        self._vector_share = random.choice((0.1, 1.0))
        self._loss = random.choice((0.0, LOSS))
        self._duplicates = random.choice((0.0, DUPLICATES))
        self._last: dict[tuple[PeerId, PeerId], float] | None = {} if random.random() < 0.5 else None

    def vector(self) -> float:
        """Virtual seconds that one vector takes, after the vectors before it."""
        return self._vector_share * self._draw()

    def draw(self, source: PeerId, to: PeerId, now: float) -> list[float]:
        """Virtual seconds until each copy of a message arrives."""
        random = self._random
        delays = [self._draw()]
        if self._duplicates and random.random() < self._duplicates:
            delays.append(self._draw())
        while self._loss and random.random() < self._loss:
            delays[0] += RETRANSMIT_S
        if self._last is None:
            return delays
        for index, delay in enumerate(delays):
            latest = max(now + delay, self._last.get((source, to), 0.0))
            self._last[source, to], delays[index] = latest, latest - now
        return delays


class SteadyDelays(MessageDelays):
    """Links that lose nothing and keep the order. A delay differs from one virtual second by at most `jitter`."""

    def __init__(self, random: Random, jitter: float) -> None:
        self._random = random
        self._draw = partial(random.uniform, 1.0 - jitter, 1.0 + jitter) if jitter else lambda: 1.0
        self._vector_share, self._loss, self._duplicates = 1.0, 0.0, 0.0
        self._last = {} if jitter else None


@dataclass(slots=True, eq=False)
class VectorLink:
    """The vectors in transit from one node to another, in order.

    Args:
        epoch: epoch of the receiving process.
        queue: each vector's transfer, its bytes, and the time at which it was sent.
        waiting: whether the receiver holds back the first vector, and so all others.
    """

    epoch: int
    queue: deque[tuple[VectorSend, WireVector, float]] = field(default_factory=deque)
    waiting: bool = False


@dataclass(slots=True)
class Beginning:
    """The first bytes of an interrupted transfer, as `p2pnode.storage.partial_transfers` keeps them."""

    filled: int
    senders: set[PeerId]
