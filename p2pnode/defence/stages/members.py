"""Decides whose updates a round aggregates, and how much each would weigh in a plain mean."""

from collections.abc import Mapping, Sequence

import numpy as np

from p2pnode.aggregation.reproducible import Array, total
from p2pnode.aggregation.weight_cap import weight_cap
from p2pnode.protocols.committee import honest_majority_quorum, one_honest_quorum
from p2pnode.protocols.header import PeerId


def counted(active: Mapping[PeerId, bool], f: int) -> list[PeerId]:
    """Returns the members whose updates a round aggregates, in sorted order: at least 2f+1 members, or none.

    The honest updates must be a majority of the rule's inputs, but f members must not be able to stop a round by
    abstaining. So if more than f members are active, but fewer than 2f+1, abstaining members fill the list up to 2f+1,
    with the updates that they sent. One more abstaining member thus changes nothing.

    Args:
        active: for each member with an update in the round, whether it states that it trained. The others abstain.
        f: the number of Byzantine members that the network tolerates.
    """
    members = [member for member in sorted(active) if active[member]]
    needed = honest_majority_quorum(f)
    if len(members) >= needed:
        return members
    # Abstaining members are added in sorted order, so that all nodes choose the same ones. More than f members must be
    # active, so that at least one honest member has trained.
    filled = members + [member for member in sorted(active) if not active[member]]
    return sorted(filled[:needed]) if len(members) >= one_honest_quorum(f) and len(filled) >= needed else []


def capped_weights(samples: Sequence[int], f: int) -> Array:
    """Returns the members' weights in a mean, in proportion to their numbers of samples after these were capped.

    The weights add up to 1. Each number must be at least 1. Up to f numbers may be false, so all are first cut at
    `weight_cap`, which limits what any f members weigh together.
    """
    cap = weight_cap(samples, f)
    weights = np.array([float(min(number, cap)) for number in samples])
    return weights / total(weights)
