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
from collections.abc import Iterable, Iterator
from typing import TypeAlias

import numpy as np

from p2pnode import scratch
from p2pnode.config.consensus import Consensus
from p2pnode.updates import kernels
from p2pnode.vectors import Vector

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

Direction: TypeAlias = Iterable[tuple[slice, Vector]]
"""A round's aggregate: each of `kernels.chunks`, and its numbers in a new float32 array of whole blocks, zero beyond
the model. The outer step overwrites these arrays, and may iterate several times."""


class OuterStep:
    """The momentum of a model of `length` parameters, in a run of `steps` rounds.

    Args:
        memory: the local steps of a round, divided by those that the local momentum spans.
    """

    def __init__(self, settings: Consensus, length: int, steps: int, memory: float) -> None:
        self._settings, self._steps = settings, steps
        self._reach = MOMENTUM_REACH * min(1.0, memory)
        self.momentum = np.zeros(kernels.padded(length) if settings.outer_momentum else 0, np.float32)

    def take(self, vector: Vector, step: int, direction: Direction, usual_length: float) -> None:
        """Move θ, (d,), in place. It needs `kernels.ieee_arithmetic`."""
        settings = self._settings
        if not settings.outer_momentum:
            _add(vector, direction, settings.outer_lr)
            return
        length = _momentum_length(self.momentum)
        if settings.revision >= 3 and (step in (0, self._steps - 1) or _jumps(direction, length, usual_length)):
            _add(vector, direction, 1.0)
            for span in kernels.chunks(len(self.momentum), kernels.SPAN):
                self.momentum[span] = 0
                scratch.touched(self.momentum[span])
        else:
            self._nesterov(vector, step, direction, length, usual_length)

    def _nesterov(self, vector: Vector, step: int, direction: Direction, length: float, usual_length: float) -> None:
        settings = self._settings
        beta = inherited = settings.outer_momentum
        if length > (reach := self._reach * usual_length):
            inherited *= reach / length
        left = min(1.0, 2 * (self._steps - step) / self._steps)
        rate = settings.outer_lr * (LAST_RATE + (1 - LAST_RATE) * left)
        if settings.revision >= 5:
            longest = usual_length * max(1.0, settings.outer_lr / USUAL_RATE)
            share = self._share(direction, rate * (1 + beta) - 1, rate * beta * inherited, longest)
            mixed = 1 - share + share * rate
            beta, rate = beta * (share * rate / mixed), mixed
        heeds_writes = settings.revision >= 3
        # The sparse codec sends a zero for most weights that changed.
        keeps_unchanged = heeds_writes and settings.codec != "sparse"
        move = kernels.Nesterov(
            inherited, beta, rate, ZEROED if heeds_writes else None, keeps_unchanged=keeps_unchanged
        )
        for chunk, padded in _reporting(direction, vector, self.momentum):
            move(vector[chunk], self.momentum[chunk.start :][: len(padded)], padded)

    def _share(self, direction: Direction, x: float, y: float, longest: float) -> float:
        """The largest s ≤ 1 for which g + s·e is no longer than `longest` or g. Nesterov's step adds e = x·g + y·m."""
        parts = _reporting(direction, self.momentum)
        pairs = (np.stack([padded, self.momentum[chunk.start :][: len(padded)]]) for chunk, padded in parts)
        gg, gm, _, mm = map(math.fsum, zip(*(kernels.inner_products(pair).flat for pair in pairs), strict=True))
        ge, ee = x * gg + y * gm, x * x * gg + 2 * x * y * gm + y * y * mm
        room = max(0.0, longest * longest - gg)
        return min(1.0, (math.sqrt(ge * ge + ee * room) - ge) / ee) if ee > 0 else 1.0


def _add(vector: Vector, direction: Direction, rate: float) -> None:
    for chunk, padded in _reporting(direction, vector):
        vector[chunk] += np.multiply(padded, np.float32(rate), out=padded)[: chunk.stop - chunk.start]


def _reporting(direction: Direction, *vectors: Vector) -> Iterator[tuple[slice, Vector]]:
    """The direction, for a pass that uses these vectors."""
    for chunk, padded in direction:
        yield chunk, padded
        if not chunk.stop % kernels.SPAN:
            for vector in vectors:
                scratch.touched(vector[chunk.stop - kernels.SPAN : chunk.stop])


def _momentum_length(momentum: Vector) -> float:
    lanes = kernels.SquaredLength()
    for span in kernels.chunks(len(momentum), kernels.SPAN):
        lanes.add(momentum[span])
        scratch.touched(momentum[span])
    return math.sqrt(lanes.total())


def _jumps(direction: Direction, momentum_length: float, usual_length: float) -> bool:
    """Whether the sites agree on a jump. Updates that cancel make none, so a member cannot keep the momentum empty."""
    if not 0 < JUMP * momentum_length < usual_length:  # it spares a pass
        return False
    return _length(padded for _, padded in direction) > max(JUMP * momentum_length, usual_length / 2)


def _length(parts: Iterable[Vector]) -> float:
    return math.sqrt(math.fsum(kernels.inner_products(part[None])[0, 0] for part in parts))
