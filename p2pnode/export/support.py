"""Judges the answers of a network's model by the models that each leave one site out.

One of these models has never seen a single attacker, although nobody knows which. So an answer to which all of them
give some probability does not rest on that attacker's updates. The module needs only NumPy.
"""

from collections.abc import Mapping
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
        alarm: whether the support is below `SUPPORT_MIN`.
        rests_on: where there is an alarm, the name of the site without which the answer has that support; else "".
            An alarm accuses nobody: an answer also rests on an honest site that alone has such samples.
    """

    answer: NDArray[np.int64]
    support: NDArray[np.float64]
    alarm: NDArray[np.bool_]
    rests_on: NDArray[np.str_]


def support_of(main: NDArray[np.floating], without: Mapping[str, NDArray[np.floating]]) -> SupportedClasses:
    """Returns the answers of the network's model with their support. A probability that is NaN supports nothing.

    Args:
        main: the probabilities that the network's model gives, of shape (samples, classes).
        without: the same of each model that leaves a site out, by that site's name.
    """
    answer = main.argmax(axis=1)
    given = np.nan_to_num([one[np.arange(len(answer)), answer] for one in without.values()], nan=0.0)
    support = np.where(np.isnan(main).any(axis=1), 0.0, given.min(axis=0)).astype(np.float64)
    alarm = support < SUPPORT_MIN
    return SupportedClasses(answer, support, alarm, np.where(alarm, np.array(list(without))[given.argmin(axis=0)], ""))
