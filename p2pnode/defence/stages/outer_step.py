"""Implements the outer step, which moves the common model along the aggregate of a round's updates.

The step uses Nesterov momentum, as in DiLoCo (arXiv 2311.08105). With the model θ, the aggregate g, the momentum m and
the momentum factor β, it is:

    m ← β·shortened(m) + g        θ ← θ + rate·(g + β·m)

Where the sites' data differ, or a member pulls against them, their updates nearly cancel. Only a long momentum then
makes progress. Where sites agree, the same momentum would multiply the user's learning rate by 1/(1−β), and training
would diverge. So the momentum is shortened to a share of the *usual length*, the median Euclidean norm of the round's
updates.

That still nearly doubles a learning rate that the user has tuned. So momentum only makes up for what cancels: the step
is mixed with the plain aggregate until it is no longer than the usual length, or than the aggregate. This mixing does
not change the stored momentum. The usual length lies between the lengths of two honest updates, so f members cannot
push the limit below all honest lengths.

Momentum treats every change as a gradient step, but solvers converge, and scripts prune, clamp, freeze and load
weights. So the step is plain averaging, θ ← θ + g, in these cases:

- The round is the last one. The final model is then an average of the sites' models, and keeps their convex
  constraints, unless `support` shortens some of its coordinates.
- The round is a *jump*: it is the first one, or its aggregate is much longer than the momentum. The momentum is then
  reset to zero.
- The sites left a weight unchanged, or set it to zero. Only this weight is then averaged, and it loses its momentum.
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
from p2pnode.updates.codecs import FLOATS
from p2pnode.updates.decoding import Encoded
from p2pnode.updates.products import write_products

MOMENTUM_REACH = 0.8
"""The longest momentum that a round inherits from the previous one, as a multiple of the median norm of its updates.

The limit is lower if the momentum of the sites' own optimizers outlasts a round, because the two momenta together make
the model oscillate.
"""

USUAL_RATE = 0.7
"""The outer learning rate up to which momentum may lengthen a step only to the median norm of the round's updates.

A user who chooses a higher outer learning rate wants longer steps, so the limit then grows in proportion to the rate.
"""

LAST_RATE, JUDGED_LAST_RATE = 0.3, 0.1
"""The share of the outer learning rate towards which the rate falls, linearly, in the second half of a run.

The second is for a rule with judges. Their factors lag, so an attacker can make the model swing until the rate is low.
The rate stays constant in a run without outer momentum.
"""

JUMP = 3.0
"""The factor by which a round's aggregate must be longer than the momentum to count as a jump of the model.

Gradient steps change their length slowly, so a jump has another cause, such as loaded weights. It is applied without
momentum.
"""

ZEROED = 1 / 64
"""The largest share of a weight's magnitude that may remain after adding the aggregate, if the weight is to count as
set to zero by the sites.

The outer step makes such a weight exactly zero. The tolerance allows for rounding to bfloat16.
"""


def outer_rate(settings: Consensus, step: int, steps: int, is_judged: bool) -> float:
    """Returns the rate of an outer step with momentum in round `step` of a run with so many `steps`."""
    left, last_rate = min(1.0, 2 * (steps - step) / steps), JUDGED_LAST_RATE if is_judged else LAST_RATE
    return settings.outer_lr * (last_rate + (1 - last_rate) * left)


class Products(NamedTuple):
    """The inner products ⟨g, g⟩, ⟨g, m⟩ and ⟨m, m⟩ of a round's aggregated update g and the outer momentum m."""

    gg: float
    gm: float
    mm: float


class Direction(Protocol):
    """The interface through which the outer step reads a round's aggregated update, one part at a time.

    The aggregate need never be in memory as a whole. The outer step may read it several times.
    """

    @property
    def products(self) -> Products | None:
        """The inner products of the aggregate and the outer momentum, or None if the caller must compute them in a pass
        of its own.
        """

    def reader(self) -> Callable[[slice, Vector], None]:
        """Returns a function `read(span, out)` that writes a range of the aggregate's coordinates into `out`.

        Each thread needs its own function. `out` holds whole blocks of 128 numbers, and receives zeros beyond the end
        of the model.
        """


@dataclass(frozen=True)
class Chunks:
    """An adapter that lets the outer step read an aggregate that is already in memory as one vector; see
    `Direction`.
    """

    vector: Vector
    products = None

    def reader(self) -> Callable[[slice, Vector], None]:
        return self._read

    def _read(self, span: slice, out: Vector) -> None:
        part = self.vector[span]
        out[: len(part)], out[len(part) :] = part, 0


class OuterStep:
    """The outer optimizer of a run: it holds the momentum, and moves the common model along each round's aggregate.

    Args:
        settings: the outer learning rate, the momentum factor and the codec.
        length: the number of the model's exchanged parameters.
        steps: the number of rounds in the run.
        memory: the local steps of a round, divided by the number of steps that the momentum of the sites' own
            optimizers spans. A value below 1 lowers the limit on the outer momentum's length in proportion.
        is_judged: whether the rule has judges.

    Attributes:
        momentum: the outer momentum, padded to whole blocks. It is empty if the run has no outer momentum.
    """

    def __init__(self, settings: Consensus, length: int, steps: int, memory: float, is_judged: bool = False) -> None:
        self._is_judged = is_judged
        self._settings, self._length, self._steps = settings, length, steps
        self._reach = MOMENTUM_REACH * min(1.0, memory)
        self.momentum = np.zeros(kernels.padded(length) if settings.outer_momentum else 0, np.float32)

    def needs_products(self, step: int) -> bool:
        """Returns whether the outer step of round `step` needs the inner products of the aggregate and the momentum.

        A caller can then compute them while it aggregates, and offer them as `Direction.products` to save a pass.
        """
        return bool(self._settings.outer_momentum) and not self._averages(step)

    def take(self, vector: Vector, step: int, direction: Direction, usual_length: float) -> None:
        """Takes the outer step of one round: moves the model along the aggregate, and updates the momentum.

        The caller must be inside `kernels.ieee_arithmetic`, so that all machines compute the same bits.

        Args:
            vector: the common model's parameters, of shape (d,). They are changed in place.
            step: the number of the round, counted from 0.
            direction: the aggregate of the round's updates.
            usual_length: the median Euclidean norm of the round's updates, which limits the momentum and the step.
        """
        if not self._settings.outer_momentum:
            self._add(vector, direction, self._settings.outer_lr)
        elif self._averages(step) or (move := self._accelerated(step, direction, usual_length)) is None:
            self._add(vector, direction, 1.0)
        else:
            self._each_span(direction, lambda span, g, m: move(vector[span], m, g), vector)

    def _averages(self, step: int) -> bool:
        """Returns whether round `step` adds the plain aggregate because it is the first or the last of the run."""
        return step in (0, self._steps - 1)

    def _accelerated(self, step: int, direction: Direction, usual_length: float) -> kernels.Nesterov | None:
        """Returns the round's step with momentum, or None if the round is a jump."""
        products = direction.products or self._measure(direction)
        length = math.sqrt(products.mm)
        if self._jumps(products, length, usual_length):
            return None
        inherited, beta, rate = self._factors(step, length, usual_length)
        longest = usual_length * max(1.0, self._settings.outer_lr / USUAL_RATE)
        share = _share(products, rate * (1 + beta) - 1, rate * beta * inherited, longest)
        # The mixture (1 − share)·g + share·rate·(g + β·m) is again a Nesterov step, with another rate and β.
        mixed = 1 - share + share * rate
        return self._nesterov(inherited, beta * (share * rate / mixed), mixed)

    def _factors(self, step: int, length: float, usual_length: float) -> tuple[float, float, float]:
        """Returns the factor on the present momentum, whose norm is `length`, and then β and the round's rate."""
        beta = inherited = self._settings.outer_momentum
        # The momentum is shortened, because it would otherwise multiply the learning rate where sites agree.
        if length > (reach := self._reach * usual_length):
            inherited *= reach / length
        return inherited, beta, outer_rate(self._settings, step, self._steps, self._is_judged)

    def _nesterov(self, inherited: float, beta: float, rate: float) -> kernels.Nesterov:
        # The sparse codec sends a zero for most weights that changed, so there a zero does not show that the sites left
        # a weight unchanged.
        return kernels.Nesterov(inherited, beta, rate, ZEROED, keeps_unchanged=self._settings.codec != "sparse")

    def _add(self, vector: Vector, direction: Direction, rate: float) -> None:
        """Adds `rate` times the round's aggregate to the model `vector` in place, and resets the momentum to zero."""

        def add(span: slice, g: Vector, m: Vector) -> None:
            part = vector[span]
            part += np.multiply(g, np.float32(rate), out=g)[: len(part)]
            m.fill(0)

        self._each_span(direction, add, vector)

    def _jumps(self, products: Products, length: float, usual_length: float) -> bool:
        """Returns whether the round's aggregate is a jump: a change that the sites agree on, and that is much longer
        than the momentum.

        `length` is the norm of the momentum, and `usual_length` the median norm of the round's updates. A jump resets
        the momentum. Updates that cancel each other make no jump, so a member cannot empty the momentum by pulling
        against the others.
        """
        return 0 < JUMP * length < usual_length and math.sqrt(products.gg) > max(JUMP * length, usual_length / 2)

    def _measure(self, direction: Direction) -> Products:
        """Returns the inner products of the round's aggregate and the momentum, computed in one pass over both."""
        table = np.empty((-(-self._length // kernels.CHUNK), 2, 2))

        def multiply(span: slice, g: Vector, m: Vector) -> None:
            out = table[span.start // kernels.CHUNK : -(-span.stop // kernels.CHUNK)]
            write_products(Encoded(FLOATS, len(g), (), (), np.empty(0, np.int32)), (g, m), None, out)

        self._each_span(direction, multiply)
        return Products(*(math.fsum(table[:, i, j]) for i, j in ((0, 0), (0, 1), (1, 1))))

    def _each_span(self, direction: Direction, use: Callable[[slice, Vector, Vector], None], *used: Vector) -> None:
        """Calls `use(span, g, m)` for each range of the model's coordinates, possibly in several threads.

        g and m are the aggregate and the momentum in that range, padded to whole blocks. `use` may overwrite g, and its
        changes to m change the momentum. `used` names further vectors that `use` reads or writes in the range, so that
        their memory can be released if they are backed by a file.
        """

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
    """Returns the share s ≤ 1 of the momentum's effect that an outer step may keep without becoming too long.

    A full Nesterov step is g + e, with the aggregate g, the momentum m and e = x·g + y·m. The result is the largest s ≤
    1 for which the norm of g + s·e is at most `longest` or the norm of g, whichever is larger.
    """
    gg, gm, mm = products
    ge, ee = x * gg + y * gm, x * x * gg + 2 * x * y * gm + y * y * mm
    room = max(0.0, longest * longest - gg)
    return min(1.0, (math.sqrt(ge * ge + ee * room) - ge) / ee) if ee > 0 else 1.0
