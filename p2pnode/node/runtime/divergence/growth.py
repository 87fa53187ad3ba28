"""Recognizes a divergence that stays finite, by how fast the weights of a run grow.

The *size* of a model is the root mean square of its exchanged weights. A large size alone shows nothing: a regression
on prices needs weights of 10⁵. But such a model gets most of its size in the first step, or gains it steadily, while a
divergence grows suddenly or exponentially. So each step is compared with earlier ones from the latter half of the run
so far. Its limit is the largest size up to such a step, times `PER_LOCAL_STEP` for each optimizer step since then, and
at least times `LEAP`. A run has diverged if a step has passed a limit, and its final model is still beyond it.

Byzantine members cannot bring that about in a run that trains well. A robust rule moves the model by at most a few
honest updates in a step. A step's size includes the honest update, whether or not the rule lets it through. So they can
add only a few sizes in each step, even if they first hold the model back, or cut the honest members' updates short.
"""

import json
import math
import sys
from dataclasses import asdict, dataclass, field

import numpy as np

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector

LEAP, PER_LOCAL_STEP = 100, 10

ABSURD = 1e12
"""A model that is this many times the initial one has diverged, however it grew. No unit of the data explains that."""

GROWN = 10
"""A model has grown if its size is this many times an earlier one. Only a score can show that this is a divergence."""

LEAST_SIZE = 0.1
"""A limit is relative to at least this size, which is usual for initial weights. Models may also begin at zero."""

_ONSET = 1.1
"""The weights are growing while their size is this many times the largest one up to a recent mark."""

_SURGE = 2
"""The weights surge if a step multiplies the largest size by this factor."""

_MARK_SPACING, _MARKS_IN_A_HALF = 1 + 1 / 16, 12
"""The steps of two marks have at least this ratio. So a million steps leave about 200 marks."""


def size_of(vector: Vector) -> float:
    """Returns the root mean square of a flat vector, which may be backed by a file. NaN counts as infinite."""
    with np.errstate(all="ignore"):
        squares = sum(_sum_of_squares(piece) for piece in scratch.pieces(vector))
    return math.inf if math.isnan(squares) else math.sqrt(squares / max(1, len(vector)))


def _sum_of_squares(piece: Vector) -> float:
    fast = float(np.einsum("i,i", piece, piece))
    return fast if math.isfinite(fast) else float(np.einsum("i,i", piece, piece, dtype=np.float64))


def has_grown(size: float, earlier: float) -> bool:
    return size >= GROWN * max(earlier, LEAST_SIZE)


@dataclass
class Growth:
    """The sizes of one run's model, as far as this node has seen them.

    Args:
        initial: The size of the initial model.
        peak: The largest size up to the step `steps`, which is the last that the node has seen.
        marks: Some earlier steps, each with the largest size up to it.
        limit: The lowest limit that a step has passed.
        has_leapt: Whether a step has passed the limit that its previous step set.
        factor: By this factor, the last step exceeded the largest size before it.
        growing, slowing: Whether the weights were growing in the last step, and whether that factor was falling.
        kept: The size of the last model that `observe` wanted to be kept.
    """

    initial: float
    peak: float = 0.0
    steps: int = 0
    marks: list[tuple[int, float]] = field(default_factory=list)
    limit: float = math.inf
    has_leapt: bool = False
    factor: float = 0.0
    growing: bool = False
    slowing: bool = False
    kept: float = math.inf

    def observe(self, steps: int, before: float, size: float, local_steps: int) -> bool:
        """Records a step, and returns whether the weights begin to grow in it, so that its first model should be kept.

        Args:
            steps: The number of completed steps, including this one.
            before: The size of the model from which the step started.
            size: The size after the step, or after an honest member's update if that is larger.
            local_steps: The number of optimizer steps in a whole update.
        """
        # A restart repeats steps, and a warm-up may begin with a rate of zero.
        if steps <= self.steps or (not self.marks and size == self.initial):
            return False
        if self.marks:
            self._check_limits(steps, size, local_steps)
        keeps = self._begins_to_grow(steps, size) and before <= _ONSET * self.peak and not has_grown(before, self.kept)
        self.steps, self.peak = steps, max(self.initial, self.peak, size)
        if not self.marks or steps >= _MARK_SPACING * self.marks[-1][0]:
            self.marks.append((steps, self.peak))
        if keeps:
            self.kept = before
        return keeps

    def _check_limits(self, steps: int, size: float, local_steps: int) -> None:
        for step, peak in [*self.marks[-_MARKS_IN_A_HALF:], (self.steps, self.peak)]:
            limit = max(LEAP, PER_LOCAL_STEP * local_steps * (steps - step)) * max(peak, LEAST_SIZE)
            if 2 * step >= steps and size >= limit:
                self.limit = min(self.limit, limit)
                self.has_leapt |= step == steps - 1

    def _begins_to_grow(self, steps: int, size: float) -> bool:
        """Notes a step's growth, and returns whether it follows a calm time, or is a surge in a slowing growth."""
        recent = [peak for step, peak in self.marks[-_MARKS_IN_A_HALF:] if _MARK_SPACING * step <= steps]
        factor = size / max(self.initial, self.peak, sys.float_info.min)
        # The first step of many a sound run makes the weights a few times larger.
        growing = size > _ONSET * recent[-1] if recent else has_grown(size, self.initial)
        begins = (growing and not self.growing) or (factor >= _SURGE and self.slowing)
        self.growing, self.slowing, self.factor = growing, factor <= self.factor and factor < _SURGE, factor
        return begins and bool(self.marks)

    def has_diverged(self, final: float) -> bool:
        """Returns whether the weights alone show that a run with a final model of this size has diverged."""
        return final >= min(self.limit, ABSURD * max(self.initial, LEAST_SIZE))

    def dump(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @classmethod
    def load(cls, data: bytes) -> "Growth":
        saved = json.loads(data)
        return cls(**saved | {"marks": [(step, peak) for step, peak in saved["marks"]]})
