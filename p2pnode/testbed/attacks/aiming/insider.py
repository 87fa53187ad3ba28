"""What colluding members know and state about the account of work."""

from collections.abc import Callable, Collection, Mapping
from functools import cached_property

import numpy as np

from p2pnode.aggregation.gradient_sizes import Codes
from p2pnode.defence.common_model import CommonModel
from p2pnode.defence.stages.accounts import Accounts
from p2pnode.defence.stages.leaving_out import ModelJudge
from p2pnode.defence.stages.work import Judge, WorkAccounts
from p2pnode.protocols.header import PeerId
from p2pnode.training.local_step import LocalStep


class Insider:
    """The colluders' view of a network whose rule has the account of work.

    Args:
        memory: holds the standings.
        new_judge: returns accounts with whole vectors, into which the network enters each further round.

    Attributes:
        honest_opinions: those of the present round. The caller sets them.
        false_opinions: what each colluder states. It accuses every honest member as hard as it can, and no colluder.
    """

    def __init__(
        self,
        memory: Accounts | ModelJudge,
        new_judge: Callable[[], WorkAccounts],
        members: int,
        colluders: Collection[PeerId],
    ) -> None:
        self._memory, self._new_judge, self.colluders = memory, new_judge, sorted(colluders)
        self.honest_opinions: Mapping[PeerId, Codes] = {}
        self.false_opinions: Codes = np.full(members, np.iinfo(np.uint8).max, np.uint8)
        self.false_opinions[self.colluders] = 0

    @property
    def opinions(self) -> dict[PeerId, Codes]:
        """Those of all members in the present round."""
        return {**self.honest_opinions, **dict.fromkeys(self.colluders, self.false_opinions)}

    @cached_property
    def judge(self) -> WorkAccounts:
        """Keeps exact accounts, from the round in which an attack first asks for them."""
        return self._new_judge()

    @property
    def free_excess(self) -> float:
        """Only the f lowest standings count. So colluders are safe up to the excess that gives the f-th honest one."""
        honest = np.delete(self._memory.standings[: len(self.false_opinions)], self.colluders)
        return float(np.sort(honest)[len(self.colluders) - 1] ** -0.25)

    @property
    def lowest_honest_factor(self) -> float:
        """The lowest factor that the last round had on an honest member's weight."""
        lowered = self._memory.lowered()
        return min((one.factor for member, one in lowered.items() if member not in self.colluders), default=1.0)


def insider_of_rounds(common: CommonModel, members: int, colluders: Collection[PeerId]) -> Insider | None:
    """Returns the colluders' view of a network of `consensus`, or None if it has no account of work."""

    def new_judge() -> Judge:
        common.judges.append(Judge(len(common.vector), [*map(str, range(members))], secret=None))
        return common.judges[-1]

    if common.accounts is None or not common.needs_opinions:
        return None
    return Insider(common.accounts, new_judge, members, colluders)


def insider_of_steps(node: LocalStep, members: int, colluders: Collection[PeerId]) -> Insider | None:
    """Returns their view of one node of `trimmed`, or None if it has no judge. They lack that judge's secret."""

    def new_judge() -> ModelJudge:
        node.add_judge([*map(str, range(members))], b"colluders", whole=True)
        return node.judges[-1]

    return Insider(node.judges[0], new_judge, members, colluders) if node.judges else None
