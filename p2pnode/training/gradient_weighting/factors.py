"""Multiplies a site's update by its shares of the gradient sizes, a chunk at a time."""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import compress
from threading import get_ident

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.aggregation.gradient_sizes import SIZES, UNSTATED, Codes, Part, next_to_largest
from p2pnode.arrays.vectors import Vector
from p2pnode.training.devices import CPU
from p2pnode.training.gradient_weighting.sizes import SizeFormat, mean_of

LONGEST = 1.5
"""A weighed update is at most so many times as long as it was.

A robust rule gives an attacker as much room as the honest updates have, so longer ones would help it. With a limit of
1, a row that only one site uses would gain nothing.
"""


class Factors:
    """The factor of each weight in one update: the site's own gradient size, divided by the mean size of all sites.

    The f largest and the f smallest sizes of each row and of each column are replaced by the next, but never the site's
    own. So a false size of a row or a column counts as one between two honest ones. All factors are then lowered alike,
    if the sites' mean size over the whole model is below the site's own. With n sites of equal weight, each factor lies
    between 0 and n. All are 1 if the honest sites are alike everywhere.

    The object is the `Scaling` of one update; see `p2pnode.training.parameters.transfers`.

    Args:
        form: the layout of the sizes.
        stated: the statements of m sites, of shape (m, nbytes). The first is this site's.
        prior: the sites' weights in a plain mean, of shape (m,).
        f: the number of statements that may be false.
        whole: for each tensor, whether its change must arrive whole. Its factors are then 1, as are those of a tensor
            for which this site, or all of its peers, state no sizes.
    """

    def __init__(
        self, form: SizeFormat, stated: Codes, prior: NDArray[np.float64], f: int, whole: Sequence[bool]
    ) -> None:
        self._takes_part = stated != UNSTATED
        self._prior = prior.astype(np.float32)[:, None]
        self._usual_shares: Vector | None = self._prior / self._prior.cumsum()[-1] if self._takes_part.all() else None
        is_shared = form.in_all_rows(self._takes_part[0]) & ~form.in_all_rows(~self._takes_part[1:].any(axis=0))
        shared = list(compress(zip(form.parts, whole, strict=True), is_shared))
        self._parts = [part for part, is_whole in shared if not is_whole]
        self._stops = [part.weights.stop for part in self._parts]
        self._codes = _winsorized(form.aligned(stated), f)
        self._inflation = self._own_over_mean([part for part, _ in shared])
        self._memory: dict[int, Vector] = {}
        self._squares: list[tuple[float, float]] = []
        """The squared length of each piece of the update, before and after it is weighed."""

    def _own_over_mean(self, parts: Sequence[Part]) -> float:
        """Returns the sum of the site's own sizes in these tensors, divided by that of the mean sizes, or else 1.

        Each site scales its sizes to the same mean. So more than 1 mostly results from replacing sizes: beside tiny
        false ones, and also where honest sites have large sizes in rows of their own. It would lengthen all honest
        updates at once, which acts as a learning rate that nobody has tuned.
        """
        own = mean = 0.0
        for part in parts:
            rows = SIZES.take(self._codes[:, part.rows])
            if part.has_columns:
                rows = rows * SIZES.take(self._codes[:, part.columns]).mean(axis=1, keepdims=True)
            own += part.length * mean_of(rows[0])
            mean += part.length * mean_of((rows * self._shares(part.rows)).sum(axis=0))
        return max(1.0, own / mean) if mean else 1.0

    def _shares(self, rows: slice) -> NDArray[np.float32]:
        """Returns each site's weight in the mean size of each of these rows, which is 0 if it states none."""
        if self._usual_shares is not None and rows.stop - rows.start > 1:  # NumPy adds a single row in another order.
            return self._usual_shares
        prior = self._prior * self._takes_part[:, rows]
        shares: NDArray[np.float32] = prior / prior.sum(axis=0)
        return shares

    def __bool__(self) -> bool:
        return bool(self._parts)

    def apply(self, change: Tensor, place: slice) -> None:
        """Weighs the update's coordinates `place` in place, and records their length before and after that."""
        for within, divisors in self._pieces(place):
            piece = change[within]
            before = float(piece.dot(piece))
            self._squares.append((before, float(piece.div_(divisors).dot(piece))))

    @cached_property
    def excess(self) -> float:
        """The share of the weighed update by which it is longer than `LONGEST` allows, once all of it was applied."""
        before, after = (math.fsum(each[column] for each in self._squares) for column in range(2))
        return 1 - LONGEST * math.sqrt(before / after) if 0 < LONGEST**2 * before < after < math.inf else 0.0

    def take_back(self, change: Tensor, place: slice, added: Tensor) -> None:
        """Subtracts the excess of the unweighed coordinates `place` from `added`, to which their weighed form went."""
        for within, divisors in self._pieces(place):
            added[within].addcdiv_(change[within], divisors, value=-self.excess)

    def _pieces(self, place: slice) -> Iterator[tuple[slice, Tensor]]:
        """Yields each slice of a chunk that lies in a weighed tensor, with the reciprocals of its factors."""
        for index in range(bisect_right(self._stops, place.start), len(self._parts)):
            part = self._parts[index]
            start, stop = max(place.start, part.weights.start), min(place.stop, part.weights.stop)
            if start >= place.stop:
                return
            if start < stop:
                divisors = self._divisors(part, start - part.weights.start, stop - part.weights.start)
                yield slice(start - place.start, stop - place.start), divisors

    def _divisors(self, part: Part, start: int, stop: int) -> Tensor:
        """Returns the reciprocals of the factors of a tensor's weights from `start` to `stop`, as a flat tensor.

        A size is a product of a row's and a column's, so the sum over the sites is one product of two thin matrices.
        """
        first, last = start // part.width, -(-stop // part.width)
        rows = slice(part.rows.start + first, part.rows.start + last) if part.has_rows else part.rows
        left = self._relative(rows) * self._shares(rows) * np.float32(self._inflation)
        if part.has_columns:
            right, whole = self._relative(part.columns), self._work(left.shape[1] * part.width).reshape(-1, part.width)
            # With `out`, the product is in float32 also inside the script's autocast.
            torch.mm(torch.from_numpy(left.T), torch.from_numpy(right), out=torch.from_numpy(whole))
        else:
            whole = left.sum(axis=0)[:, None]
        if whole.shape != (last - first, part.width):
            whole = torch.from_numpy(whole).expand(last - first, part.width).numpy()
        return torch.from_numpy(whole.reshape(-1)[start - first * part.width :][: stop - start])

    def _work(self, length: int) -> Vector:
        """Returns so many numbers of this thread's working memory. New memory for each chunk would cost page faults."""
        if (memory := self._memory.get(get_ident())) is None or len(memory) < length:
            memory = self._memory[get_ident()] = torch.empty(length, dtype=torch.float32, device=CPU).numpy()
        return memory[:length]

    def _relative(self, place: slice) -> NDArray[np.float32]:
        """Returns the sizes of all sites at this place of their statements, divided by this site's own."""
        sizes = SIZES.take(self._codes[:, place])
        relative: NDArray[np.float32] = sizes / sizes[0]
        return relative


def _winsorized(stated: Codes, f: int) -> Codes:
    """Returns the statements with the peers' codes clipped to the range that is left without f codes at either end.

    Only stated codes count. Where they are too few to leave a range, the peers get the first statement's code.
    """
    # Negating a byte reverses the order of the stated codes, and keeps `UNSTATED` below them all.
    highest, negated = next_to_largest(np.concatenate([stated, -stated], axis=1), f).reshape(2, -1)
    lowest = -negated
    has_range = (lowest != UNSTATED) & (lowest <= highest)
    codes: Codes = np.where(has_range, np.minimum(np.maximum(stated, lowest), highest), stated[0])
    codes[0] = stated[0]
    return codes
