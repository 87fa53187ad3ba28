"""Compares how the members' updates have changed of late, which reveals a fault that begins in a settled run.

Near the optimum, single updates are mostly noise, and their means cancel out. A site that then begins to pull another
way drags the model along, and all sound sites begin to pull back. So its trend opposes theirs.
"""

from collections.abc import Sequence

import numpy as np

from p2pnode.monitoring.members.figures import RECENT_STEPS
from p2pnode.monitoring.members.measures import MEMBERS_MIN, Numbers, cosines
from p2pnode.protocols.header import PeerId

_SPANS = np.array([[RECENT_STEPS], [4 * RECENT_STEPS]])
"""A trend is the difference of two running means of a member's updates, over about so many examined steps."""

_STEPS_MIN = 2 * RECENT_STEPS

_LENGTH_MAX = 10
"""An update counts as at most so many times as long as the median one."""


class Trends:
    """Holds the running means, in 32 KiB for each member. They begin anew in each process."""

    def __init__(self, members: int, length: int) -> None:
        self._means = np.zeros((len(_SPANS), members, length), np.float32)
        self._steps = np.zeros(members, np.int64)

    def add(self, members: Sequence[PeerId], updates: Numbers) -> None:
        """Adds the updates of one step, none of which is zero. They are scaled, so a falling rate is no trend."""
        rows, lengths = list(members), np.sqrt(np.einsum("ij,ij->i", updates, updates))
        scales = np.maximum(np.sort(lengths)[len(rows) // 2], lengths / _LENGTH_MAX)
        self._steps[rows] += 1
        shares = (1 / np.minimum(self._steps[rows], _SPANS)).astype(np.float32)[..., None]
        means = self._means[:, rows]
        self._means[:, rows] = means + shares * ((updates / scales[:, None]).astype(np.float32) - means)

    def compare(self, members: Sequence[PeerId]) -> dict[PeerId, float]:
        """Returns how far the trend of each member points as the others' do, as far as they have enough steps."""
        known = [member for member in members if self._steps[member] >= _STEPS_MIN]
        if len(known) < MEMBERS_MIN:
            return {}
        recent, longer = self._means[:, known]
        return dict(zip(known, cosines(recent - longer).tolist(), strict=True))
