"""Judges the answers of a network's model by the models that each leave one site out.

One of these models has never seen a single attacker, although nobody knows which. So an answer to which all of them
give some probability does not rest on that attacker's updates. The module needs only NumPy.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

SUPPORT_MIN = 0.2
"""An answer with less support raises an alarm."""


@dataclass(frozen=True, eq=False)
class SupportedClasses:
    """The classes that the network's model answers for some samples, with their support. Each has shape (samples,).

    Args:
        answer: the index of the class to which the network's model gives the highest probability.
        support: the least probability that any model without one site gives this class.
        alarm: whether the support is below `SUPPORT_MIN`, which is 0.2.
        rests_on: where there is an alarm, the name of the site without which the answer has that support; else "".
            An alarm accuses nobody: an answer also rests on an honest site that alone has such samples.
        classes: the name of each class by its index, if the model's file has them; else it is empty.
    """

    answer: NDArray[np.int64]
    support: NDArray[np.float64]
    alarm: NDArray[np.bool_]
    rests_on: NDArray[np.str_]
    classes: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class SupportedNumbers:
    """The numbers that the network's model answers for some samples, with the range of the models without one site.

    The three arrays have the shape of the model's outputs, and (samples,) for a table. The range is no confidence
    interval, and the network's answer may lie outside it. It is NaN where any of these models answers NaN.

    Args:
        answer: the numbers of the network's model.
        lowest: the least answer of any model without one site.
        highest: the greatest answer of any such model.
    """

    answer: NDArray[np.float64]
    lowest: NDArray[np.float64]
    highest: NDArray[np.float64]


def support_of(
    main: NDArray[np.floating], without: Mapping[str, NDArray[np.floating]] | Iterable[tuple[str, NDArray[np.floating]]]
) -> SupportedClasses:
    """Returns the answers of the network's model with their support. A probability that is NaN supports nothing.

    Args:
        main: the probabilities that the network's model gives, of shape (samples, classes).
        without: the same of each model that leaves a site out, by that site's name. An iterator of such pairs needs
            memory for only one model's probabilities at a time.
    """
    answer = main.argmax(axis=1)
    pairs = without.items() if isinstance(without, Mapping) else without
    by_site = {name: one[np.arange(len(answer)), answer] for name, one in pairs}
    given = np.nan_to_num(list(by_site.values()), nan=0.0)
    support = np.where(np.isnan(main).any(axis=1), 0.0, given.min(axis=0)).astype(np.float64)
    alarm = support < SUPPORT_MIN
    return SupportedClasses(answer, support, alarm, np.where(alarm, np.array(list(by_site))[given.argmin(axis=0)], ""))


def range_of(main: NDArray[np.float64], without: Iterable[NDArray[np.float64]]) -> SupportedNumbers:
    """Returns the numbers of the network's model, with the range of those of the models that each leave a site out."""
    lowest, highest = np.full(main.shape, np.inf), np.full(main.shape, -np.inf)
    for one in without:
        lowest, highest = np.minimum(lowest, one), np.maximum(highest, one)
    return SupportedNumbers(main, lowest, highest)
