"""Measures how far each member moves one aggregate: its weight there, times its distance from the other members.

The weight alone misleads. A rule clips an update of a thousand times the usual length to a weight near zero, and what
remains still pulls as hard as an honest update.
"""

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from p2pnode.aggregation.influence import median_of_others
from p2pnode.defence.common_model import Contribution
from p2pnode.monitoring.members.measures import Numbers
from p2pnode.protocols.header import PeerId

_ALONE = 0.99
"""A member with this share of all weight has decided the aggregate, whose distance from it then says nothing."""


def pulls_in_round(used: Mapping[PeerId, Contribution], members: Collection[PeerId]) -> dict[PeerId, float]:
    """Returns the pulls of these `members` in a round of `consensus`, as `_of_equal` does."""
    shares, distances, priors = np.array([Contribution(*one) for one in used.values()], np.float64).T
    weights = shares * priors / len(used)
    # An update with the weight w has drawn the aggregate that share of the way from the others towards itself.
    lengths = weights if weights.max() >= _ALONE else weights * distances / (1 - weights)
    return _of_equal([*used], lengths, members)


def pulls_in_step(
    gathered: Sequence[PeerId],
    sample: Numbers,
    weights: Numbers,
    included: Collection[int],
    members: Collection[PeerId],
) -> dict[PeerId, float]:
    """Returns the pulls of these `members` in a step of another recipe, as `_of_equal` does.

    Args:
        sample: a row for each of the `gathered` members, with its vector at some coordinates.
        weights: their estimated weights in the aggregate.
        included: the rows that have a part in it.
    """
    if len(gathered) < 2:
        return {}
    distances = np.linalg.norm(sample - median_of_others(sample), axis=1)
    counts = np.isin(np.arange(len(gathered)), [*included]) & (distances > 0)
    return _of_equal(gathered, np.where(counts, weights.clip(0) * distances, 0), members)


def _of_equal(present: Sequence[PeerId], lengths: Numbers, members: Collection[PeerId]) -> dict[PeerId, float]:
    """Scales the pulls to a mean of 1. An absent member has 0. Returns none if one is unknown, or all are 0."""
    if not (np.isfinite(lengths).all() and lengths.any()):
        return {}
    pulls = dict.fromkeys(members, 0.0) | dict(zip(present, (lengths / lengths.sum()).tolist(), strict=True))
    return {member: pull * len(pulls) for member, pull in pulls.items()}
