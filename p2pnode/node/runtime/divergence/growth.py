"""Recognizes a divergence that stays finite, by how fast the weights of a run grow.

The *size* of a model is the root mean square of its exchanged weights. A large size alone shows nothing: a regression
on prices needs weights of 10⁵. But such a model gets most of its size in the first step, or gains it steadily, while a
divergence grows suddenly or exponentially. So each step is compared with earlier ones from the latter half of the run
so far. Its limit is the largest size up to such a step, times `PER_LOCAL_STEP` for each optimizer step since then, and
at least times `LEAP`. The weights have exploded if a step has passed a limit, and they end beyond it.
Weights that grew without a leap and then came to rest are spared: they may have followed a rising rate to an optimum.

An explosion does not prove that the model is ruined. A step's size includes the node's own update, or the median one,
so attackers gain nothing by holding back what all sites learn. But if few sites have the rows that need large weights,
one late or Byzantine member can make a sound model leap. So `judgement.py` also asks the site's scores.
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

_CALM, _CALM_STEPS = 1.5, 3
"""The weights are calm if their size grows by at most this factor, in at least so many steps."""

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
        has_leapt: Whether a step after the first has multiplied the largest size by `GROWN`, or passed the limit of
            the last step that the node has seen.
        growing: Whether the weights were growing in the last step.
        factor: The last step exceeded the largest size before it by this factor.
    """

    initial: float
    peak: float = 0.0
    steps: int = 0
    marks: list[tuple[int, float]] = field(default_factory=list)
    limit: float = math.inf
    has_leapt: bool = False
    growing: bool = False
    factor: float = 1.0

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
        keeps = False
        if self.marks:
            growing = size > _ONSET * self._peak_until(steps / _MARK_SPACING)
            surges = size >= _SURGE * self.peak and self.factor < _ONSET**2
            keeps = ((growing and not self.growing) or surges) and self._is_sound(before)
            self.growing, self.factor = growing, size / max(self.peak, sys.float_info.min)
            self.has_leapt |= steps == self.steps + 1 and has_grown(size, self.peak)
            self._check_limits(steps, size, local_steps)
        self.steps, self.peak = steps, max(self.initial, self.peak, size)
        if not self.marks or steps >= _MARK_SPACING * self.marks[-1][0]:
            self.marks.append((steps, self.peak))
        return keeps

    def _peak_until(self, steps: float) -> float:
        """Returns the largest size up to the last mark that is no later than this."""
        return next((peak for step, peak in reversed(self.marks) if step <= steps), self.initial)

    def _is_sound(self, size: float) -> bool:
        """Returns whether a model of this size follows a calm time, and no explosion."""
        # Fewer steps may be calm by chance. The first ones of many a sound run make the weights a few times larger.
        since = min(self.steps / 2, self.steps - _CALM_STEPS)
        calm = _CALM * max(self._peak_until(since), LEAST_SIZE) * (_SURGE if since < 1 else 1)
        return size <= calm and not self.has_leapt and self.limit == math.inf

    def _check_limits(self, steps: int, size: float, local_steps: int) -> None:
        latter_half = [(step, peak) for step, peak in self.marks[-_MARKS_IN_A_HALF:] if 2 * step >= steps]
        for step, peak in [*latter_half, (self.steps, self.peak)]:
            factor = max(LEAP, PER_LOCAL_STEP * local_steps * (steps - step))
            # While a node is away for more than half of the run, a warm-up can multiply the updates, too.
            limit = factor * max(1, steps / (2 * step)) ** 2 * max(peak, LEAST_SIZE)
            if size >= limit:
                self.limit = min(self.limit, limit)
                self.has_leapt |= step == self.steps

    def is_absurd(self, final: float) -> bool:
        """Returns whether no unit of the data explains a final model of this size."""
        return final >= ABSURD * max(self.initial, LEAST_SIZE)

    def has_diverged(self, final: float) -> bool:
        """Returns whether the weights of a run with a final model of this size have exploded."""
        if self.is_absurd(final):
            return True
        is_at_rest = self.peak <= _CALM * self._peak_until(min(self.steps - 2, self.steps * 7 / 8))
        return final >= self.limit and (self.has_leapt or not is_at_rest)

    def dump(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @classmethod
    def load(cls, data: bytes) -> Growth:
        saved = json.loads(data)
        return cls(**saved | {"marks": [(step, peak) for step, peak in saved["marks"]]})
