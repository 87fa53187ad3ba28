"""What colluding members know and state about the account of work."""

from collections.abc import Collection, Mapping
from functools import cached_property

import numpy as np

from p2pnode.aggregation.gradient_sizes import Codes
from p2pnode.defence.common_model import CommonModel
from p2pnode.defence.stages.work import Judge
from p2pnode.protocols.header import PeerId


class Insider:
    """The colluders' view of a network whose rule `needs_opinions`.

    Attributes:
        honest_opinions: those of the present round. The caller sets them.
        false_opinions: what each colluder states. It accuses every honest member as hard as it can, and no colluder.
    """

    def __init__(self, common: CommonModel, members: int, colluders: Collection[PeerId]) -> None:
        self._common, self.colluders = common, sorted(colluders)
        self.honest_opinions: Mapping[PeerId, Codes] = {}
        self.false_opinions: Codes = np.full(members, np.iinfo(np.uint8).max, np.uint8)
        self.false_opinions[self.colluders] = 0

    @property
    def opinions(self) -> dict[PeerId, Codes]:
        """Those of all members in the present round."""
        return {**self.honest_opinions, **dict.fromkeys(self.colluders, self.false_opinions)}

    @cached_property
    def judge(self) -> Judge:
        """Keeps exact accounts, from the round in which an attack first asks for them. It has whole vectors."""
        judge = Judge(len(self._common.vector), [*map(str, range(len(self.false_opinions)))], secret=None)
        self._common.judges.append(judge)
        return judge

    @property
    def free_excess(self) -> float:
        """Only the f lowest standings count. So colluders are safe up to the excess that gives the f-th honest one."""
        assert self._common.accounts is not None
        honest = np.delete(self._common.accounts.standings[: len(self.false_opinions)], self.colluders)
        return float(np.sort(honest)[len(self.colluders) - 1]) ** -0.25

    @property
    def lowest_honest_factor(self) -> float:
        """The lowest factor that the last round had on an honest member's weight."""
        lowered = {} if self._common.accounts is None else self._common.accounts.lowered()
        return min((one.factor for member, one in lowered.items() if member not in self.colluders), default=1.0)
