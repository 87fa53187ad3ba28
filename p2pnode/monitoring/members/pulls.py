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
    aggregate: Numbers,
    included: Collection[int],
    members: Collection[PeerId],
) -> dict[PeerId, float]:
    """Returns the pulls of these `members` in a step of another recipe, as `_of_equal` does.

    In each coordinate, a member's pull is how far the aggregate has left the others' median towards the member's value.
    A rule that trims ignores how far out a value lies, so that must not change the pull either.

    Args:
        sample: a row for each of the `gathered` members, with its vector at some coordinates of the rule's basis.
        aggregate: their aggregate at these coordinates.
        included: the rows that have a part in it.
    """
    if len(gathered) < 2:
        return {}
    others = median_of_others(sample)
    moves = aggregate.clip(np.minimum(sample, others), np.maximum(sample, others)) - others
    counts = np.isin(np.arange(len(gathered)), [*included])
    return _of_equal(gathered, np.where(counts, np.linalg.norm(moves, axis=1), 0), members)


def _of_equal(present: Sequence[PeerId], lengths: Numbers, members: Collection[PeerId]) -> dict[PeerId, float]:
    """Scales the pulls to a mean of 1. An absent member has 0. Returns none if one is unknown, or all are 0."""
    if not (np.isfinite(lengths).all() and lengths.any()):
        return {}
    pulls = dict.fromkeys(members, 0.0) | dict(zip(present, (lengths / lengths.sum()).tolist(), strict=True))
    return {member: pull * len(pulls) for member, pull in pulls.items()}
