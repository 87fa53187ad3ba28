"""The outer step, which moves the common model along the aggregate of a round's updates.

For the aggregate g, the step is Nesterov's, as in DiLoCo (arXiv 2311.08105):

    m ← β·shortened(m) + g        θ ← θ + rate·(g + β·m)

Where sites differ, or a member pulls against them, their updates nearly cancel. Only a long momentum then makes
progress. Where sites agree, the same momentum would multiply the user's learning rate by 1/(1−β), and diverge. So the
momentum is shortened to a share of a usual update's length.

That still nearly doubles a learning rate that the user has tuned. So since revision 5, momentum only makes up for what
cancels: the step is mixed with the plain aggregate until it is no longer than a usual update, or than the aggregate.
The momentum itself is kept. The usual length lies between two honest ones, so f members cannot cut a step below them.

Momentum takes every change for a gradient step, but solvers converge, and scripts prune, clamp, freeze and load
weights. So since revision 3 the step is plain averaging, θ ← θ + g, in these cases:

- In the last round. The final model is then an average of the sites' models, and keeps their convex constraints.
- In a jump: the first round, or an aggregate much longer than the momentum. The momentum then starts anew.
- For a weight that the sites left unchanged or set to zero. It loses its momentum.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np

from p2pnode.aggregation.kernels import threads
from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.config.round_settings import Consensus
from p2pnode.updates import kernels
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.decoding import Decoder

MOMENTUM_REACH = 0.8
"""The longest momentum that a round inherits, in median lengths of its updates. It is less where the local momentum
outlasts a round, as the two together make the model oscillate."""

USUAL_RATE = 0.7
"""A user who chooses a higher outer rate wants longer steps, so their limit grows in proportion."""

LAST_RATE = 0.3
"""With momentum, the rate falls linearly towards this share of itself in the second half of a run."""

JUMP = 3.0
"""An aggregate of more than so many lengths of the momentum is a jump. Gradient steps change their length slowly."""

ZEROED = 1 / 64
"""A weight was set to zero if the aggregate leaves at most this share of it. That allows for rounding to bfloat16."""


class Products(NamedTuple):
    """The inner products of a round's aggregate g and the momentum m."""

    gg: float
    gm: float
    mm: float


class Direction(Protocol):
    """A round's aggregate. The outer step may read it several times."""

    @property
    def products(self) -> Products | None:
        """None if they need a pass of their own."""

    def reader(self) -> Callable[[slice, Vector], None]:
        """A function for one thread. It writes a span into an array of whole blocks, with zeros beyond the model."""


@dataclass(frozen=True)
class Chunks:
    """A vector as a `Direction`."""

    vector: Vector
    products = None

    def reader(self) -> Callable[[slice, Vector], None]:
        return self._read

    def _read(self, span: slice, out: Vector) -> None:
        part = self.vector[span]
        out[: len(part)], out[len(part) :] = part, 0


class OuterStep:
    """The momentum of a model of `length` parameters, in a run of `steps` rounds.

    Args:
        memory: the local steps of a round, divided by those that the local momentum spans.
    """

    def __init__(self, settings: Consensus, length: int, steps: int, memory: float) -> None:
        self._settings, self._length, self._steps = settings, length, steps
        self._reach = MOMENTUM_REACH * min(1.0, memory)
        self.momentum = np.zeros(kernels.padded(length) if settings.outer_momentum else 0, np.float32)

    def needs_products(self, step: int) -> bool:
        """Whether this round uses the `products` of its direction."""
        return self._settings.revision >= 5 and bool(self._settings.outer_momentum) and not self._averages(step)

    def take(self, vector: Vector, step: int, direction: Direction, usual_length: float) -> None:
        """Move θ, (d,), in place. It needs `kernels.ieee_arithmetic`."""
        settings = self._settings
        if not settings.outer_momentum:
            self._add(vector, direction, settings.outer_lr)
            return
        if self._averages(step):
            self._add(vector, direction, 1.0)
            return
        products = (direction.products or self._measure(direction)) if self.needs_products(step) else None
        length = math.sqrt(products.mm) if products else self._momentum_length()
        if settings.revision >= 3 and self._jumps(direction, products, length, usual_length):
            self._add(vector, direction, 1.0)
        else:
            self._nesterov(vector, step, direction, products, length, usual_length)

    def _averages(self, step: int) -> bool:
        return self._settings.revision >= 3 and step in (0, self._steps - 1)

    def _nesterov(
        self,
        vector: Vector,
        step: int,
        direction: Direction,
        products: Products | None,
        length: float,
        usual_length: float,
    ) -> None:
        settings = self._settings
        beta = inherited = settings.outer_momentum
        if length > (reach := self._reach * usual_length):
            inherited *= reach / length
        left = min(1.0, 2 * (self._steps - step) / self._steps)
        rate = settings.outer_lr * (LAST_RATE + (1 - LAST_RATE) * left)
        if products is not None:
            longest = usual_length * max(1.0, settings.outer_lr / USUAL_RATE)
            share = _share(products, rate * (1 + beta) - 1, rate * beta * inherited, longest)
            mixed = 1 - share + share * rate
            beta, rate = beta * (share * rate / mixed), mixed
        heeds_writes = settings.revision >= 3
        # The sparse codec sends a zero for most weights that changed.
        keeps_unchanged = heeds_writes and settings.codec != "sparse"
        move = kernels.Nesterov(
            inherited, beta, rate, ZEROED if heeds_writes else None, keeps_unchanged=keeps_unchanged
        )
        self._each_span(direction, lambda span, g, m: move(vector[span], m, g), vector)

    def _add(self, vector: Vector, direction: Direction, rate: float) -> None:
        """θ ← θ + rate·g, and the momentum starts anew."""

        def add(span: slice, g: Vector, m: Vector) -> None:
            part = vector[span]
            part += np.multiply(g, np.float32(rate), out=g)[: len(part)]
            m.fill(0)

        self._each_span(direction, add, vector)

    def _jumps(self, direction: Direction, products: Products | None, length: float, usual_length: float) -> bool:
        """Whether the sites agree on a jump. Updates that cancel make none, so a member cannot empty the momentum."""
        if not 0 < JUMP * length < usual_length:  # it may spare a pass
            return False
        return math.sqrt((products or self._measure(direction)).gg) > max(JUMP * length, usual_length / 2)

    def _measure(self, direction: Direction) -> Products:
        table = np.empty((-(-self._length // kernels.CHUNK), 2, 2))

        def multiply(span: slice, g: Vector, m: Vector) -> None:
            out = table[span.start // kernels.CHUNK : -(-span.stop // kernels.CHUNK)]
            Decoder(CODECS["float32"], 1).products([g.view(np.uint8)], len(g), out, m)

        self._each_span(direction, multiply)
        return Products(*(math.fsum(table[:, i, j]) for i, j in ((0, 0), (0, 1), (1, 1))))

    def _momentum_length(self) -> float:
        """Before revision 5, one sum runs through all chunks. So one thread takes it."""
        squared = kernels.SquaredLength()
        for span in kernels.spans(len(self.momentum)):
            squared.add(self.momentum[span])
            scratch.touched(self.momentum[span])
        return math.sqrt(squared.total())

    def _each_span(self, direction: Direction, use: Callable[[slice, Vector, Vector], None], *used: Vector) -> None:
        """Call `use` with each span, and g and m there in whole blocks. It may overwrite g, and touch `used`."""

        def work(left: Iterator[slice]) -> None:
            read, buffer = direction.reader(), kernels.span_buffer(self._length)
            for span in left:
                whole = slice(span.start, kernels.padded(span.stop))
                read(span, g := buffer[: whole.stop - whole.start])
                use(span, g, self.momentum[whole])
                for vector in (self.momentum, *used):
                    scratch.touched(vector[whole])

        threads.share(work, kernels.spans(self._length))


def _share(products: Products, x: float, y: float, longest: float) -> float:
    """The largest s ≤ 1 for which g + s·e is no longer than `longest` or g. Nesterov's step adds e = x·g + y·m."""
    gg, gm, mm = products
    ge, ee = x * gg + y * gm, x * x * gg + 2 * x * y * gm + y * y * mm
    room = max(0.0, longest * longest - gg)
    return min(1.0, (math.sqrt(ge * ge + ee * room) - ge) / ee) if ee > 0 else 1.0
