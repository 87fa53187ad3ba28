"""What colluding members know of the judges' verdicts, and what they state as judges themselves."""

from collections.abc import Callable, Collection, Mapping

import numpy as np

from p2pnode.aggregation.gradient_sizes import Codes
from p2pnode.aggregation.reproducible import Array
from p2pnode.defence.common_model import CommonModel
from p2pnode.protocols.header import PeerId
from p2pnode.training.local_step import LocalStep


class Insider:
    """The colluders' view of a network whose rule has judges.

    Args:
        factors: returns the factor on each member's weight in its last round.

    Attributes:
        honest_opinions: those of the present round. The caller sets them.
        false_opinions: what each colluder states. It accuses every honest member as hard as it can, and no colluder.
    """

    def __init__(self, factors: Callable[[], Array], members: int, colluders: Collection[PeerId]) -> None:
        self._factors, self._members, self.colluders = factors, members, sorted(colluders)
        self.honest_opinions: Mapping[PeerId, Codes] = {}
        self.false_opinions: Codes = np.full(members, np.iinfo(np.uint8).max, np.uint8)
        self.false_opinions[self.colluders] = 0

    @property
    def opinions(self) -> dict[PeerId, Codes]:
        """Those of all members in the present round."""
        return {**self.honest_opinions, **dict.fromkeys(self.colluders, self.false_opinions)}

    @property
    def own_factor(self) -> float:
        """The lowest factor that the last round had on a colluder's weight."""
        return float(self._factors()[self.colluders].min(initial=1))

    @property
    def lowest_honest_factor(self) -> float:
        """The lowest factor that the last round had on an honest member's weight."""
        return float(np.delete(self._factors()[: self._members], self.colluders).min())


def insider_of_rounds(common: CommonModel, members: int, colluders: Collection[PeerId]) -> Insider | None:
    """Returns the colluders' view of a network of `consensus`, or None if it has no judges."""
    if (accounts := common.accounts) is None or not common.needs_opinions:
        return None
    return Insider(lambda: accounts.factors, members, colluders)


def insider_of_steps(node: LocalStep, members: int, colluders: Collection[PeerId]) -> Insider | None:
    """Returns their view of one node of `trimmed`, or None if it has no judge."""
    if (judge := node.judge) is None:
        return None
    return Insider(lambda: judge.accounts.factors, members, colluders)
