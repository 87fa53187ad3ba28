"""The network's counts of the classes, which the members add up in the opening round; see `training.balance`.

With f = 0 the result is the exact sum. Otherwise two limits keep f liars from choosing it:

- No site counts for more samples than the (f+1)-th largest.
- No site's share of a class exceeds the (f+1)-th largest by much more than the other sites differ. Where sites are
  alike, that is little. Where they are unlike, each report counts in full, as trimming would erase most classes.
  A class that at most f sites have counts in full, too.

Shares are compared by their square roots, whose sampling error is the same for rare and common classes. No float is
summed, so every machine computes the same bits.
"""

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.class_shares import CLASSES_MAX
from p2pnode.protocols.committee import one_honest_quorum

COUNT = np.dtype("<u4")
"""Of a report, for each class."""

REPORT_BYTES = CLASSES_MAX * COUNT.itemsize

_SUM = np.dtype("<u8")

_SPREADS = 2.0
"""How far a site may be above the (f+1)-th largest, in distances of the (f+1)-th farthest site from the median."""

_OFF = 0.15
"""The sites are told if the limits change the share of a class by more than this part of it."""


def report(counts: Sequence[float]) -> bytes:
    padded = np.zeros(CLASSES_MAX, COUNT)
    padded[: len(counts)] = np.minimum(counts, np.iinfo(COUNT).max)
    return padded.tobytes()


def combine(payloads: Sequence[bytes], f: int) -> bytes:
    """The common counts. The payloads are equally long, and up to f of them may hold any bytes."""
    counts = np.array([np.frombuffer(payload, COUNT) for payload in payloads], np.int64)
    sizes = counts.sum(1)
    if f and len(counts) >= one_honest_quorum(f):
        roots = np.sqrt(counts / np.maximum(sizes, 1)[:, None])
        median = np.sort(roots, axis=0)[len(roots) // 2]
        spread, usual = _after(f, np.abs(roots - median).max(1)), _after(f, roots)
        above = (usual > 0) & (roots > usual + _SPREADS * spread)
        roots = np.where(above, usual + _SPREADS * spread, roots)
        sizes = np.minimum(sizes, _after(f, sizes))[:, None]
        counts = np.ceil(roots * roots * sizes - 1e-6).astype(np.int64)
        cut = np.maximum(sizes - counts.sum(1, keepdims=True), 0)
        counts += (cut * median * median * ~above).astype(np.int64)  # the other classes fill the report up again
    return np.asarray(counts.sum(0), _SUM).tobytes()


def _after(f: int, values: NDArray[np.generic]) -> NDArray[np.float64]:
    """The (f+1)-th largest along the first axis: an honest site's, or smaller than one."""
    return np.asarray(np.sort(values, axis=0)[-one_honest_quorum(f)], np.float64)


class CommonCounts:
    """A site's part in the opening round; see `p2pnode.training.extra_round`.

    Args:
        counts: the site's training samples of each class. They stand for the network's until the round is over.
        of_all: whether the result is meant to count all sites. It is not in a run that leaves a site out.
    """

    def __init__(self, counts: Sequence[float], warn: Callable[[str], None], *, of_all: bool = True) -> None:
        self._own = self._common = tuple(counts)
        self._warn, self._of_all = warn, of_all
        self.length, self.result_length = REPORT_BYTES, CLASSES_MAX * _SUM.itemsize

    def shares(self) -> tuple[float, ...]:
        """See `p2pnode.training.balance.Shares`."""
        return self._common

    def propose(self) -> bytes:
        return report(self._own)

    def combine(self, payloads: Sequence[bytes], f: int) -> bytes:
        result = combine(payloads, f)
        counted, reported = (np.frombuffer(one, _SUM).astype(float) for one in (result, combine(payloads, 0)))
        counted, reported = counted / (counted.sum() or 1), reported / (reported.sum() or 1)
        worst = int((errors := np.abs(counted - reported) / np.maximum(counted, 1e-9)).argmax())
        if errors[worst] > _OFF:
            self._doubt(
                f"the sites report that {reported[worst]:.2%} of all samples are of class {worst}, but the network "
                f"counts {counted[worst]:.2%}: it limits a report that is far from the others, as it may be false"
            )
        return result

    def apply(self, result: bytes) -> None:
        counted = np.frombuffer(result, _SUM)
        self._common = tuple(map(float, np.trim_zeros(counted, "b").tolist())) or self._own
        if self._of_all and len(lost := np.flatnonzero(counted[: len(self._own)] < np.array(self._own) / 2)):
            self._doubt(
                f"this site has {self._own[lost[0]]:,.0f} samples of class {lost[0]}, but the network counts "
                f"{counted[lost[0]]:,} in all: this site's report came late, or was limited"
            )

    def _doubt(self, cause: str) -> None:
        """Warn once."""
        warn, self._warn = self._warn, lambda _: None
        warn(f"{cause}. Probabilities are for the counted shares. Remedy: state the true ones by --class-shares")
