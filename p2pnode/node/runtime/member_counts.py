"""How often each member had a part in a node's aggregates, and with which weight. The tally keeps these counts."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Self

from pydantic import BaseModel, NonNegativeFloat, NonNegativeInt

from p2pnode.node.runtime.spans import Spans, extended
from p2pnode.protocols.header import Slot


class MemberCounts(BaseModel, frozen=True, allow_inf_nan=False):
    """The counts of a run up to one slot. They name members, because a change of the network changes their indices.

    Args:
        last: the last slot that was counted.
        aggregated, included, seen: as in `Result`.
        aggregations: how many were counted. A round has one, and a step may have several.
        eligible: in how many of them each name was a member.
        weight_sums, weighed: the sum of each member's measured weights, and their number.

    `aggregations` is None if an earlier release began the counts. The fields after it are then incomplete.
    """

    last: tuple[int, int, int] = (-1, 0, 0)
    aggregated: dict[str, NonNegativeInt] = {}
    included: dict[str, NonNegativeInt] = {}
    seen: Spans | None = None
    aggregations: NonNegativeInt | None = None
    eligible: dict[str, NonNegativeInt] = {}
    weight_sums: dict[str, NonNegativeFloat] = {}
    weighed: dict[str, NonNegativeInt] = {}

    @classmethod
    def empty(cls) -> Self:
        return cls(seen=(), aggregations=0)

    @property
    def last_round(self) -> int:
        """The last round or step that was counted, from 1. It is 0 before the first."""
        return self.seen[-1][1] if self.seen else self.last[0] + 1

    def mean_weight(self, name: str) -> float | None:
        """Returns a member's mean weight where it was included, or None if that is unknown."""
        if self.aggregations is None or not self.weighed.get(name):
            return None
        return self.weight_sums.get(name, 0.0) / self.weighed[name]

    def after(
        self, slot: Slot, members: Sequence[str], aggregated: Iterable[str], included: Mapping[str, float | None]
    ) -> MemberCounts:
        """Returns the counts with one more aggregation.

        Args:
            members: all members of the present network.
            included: the weight of each member that had a part in the aggregate; None if it was not measured.
        """
        weights = {name: max(0.0, weight) for name, weight in included.items() if weight is not None}
        sums = {name: self.weight_sums.get(name, 0.0) + weight for name, weight in weights.items()}

        def plus_one(counts: Mapping[str, int], names: Iterable[str]) -> dict[str, int]:
            """The result is in the order of the members, with former ones last."""
            total = Counter(counts)
            total.update(names)
            return {name: total[name] for name in (*members, *total) if name in total}

        return MemberCounts.model_construct(
            last=(slot.step, slot.exchange, slot.sub_round),
            aggregated=plus_one(self.aggregated, aggregated),
            included=plus_one(self.included, list(included)),
            seen=extended(self.seen, slot.step + 1, slot.step + 1),
            aggregations=None if self.aggregations is None else self.aggregations + 1,
            eligible=plus_one(self.eligible, members),
            weight_sums=self.weight_sums | sums,
            weighed=plus_one(self.weighed, list(weights)),
        )
