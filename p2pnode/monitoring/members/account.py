"""Turns a node's figures into the account of its members, with the words that every view shows."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.monitoring.members.figures import Figures, Mean
from p2pnode.monitoring.members.measures import MEMBERS_MIN, SIGNS_MIN
from p2pnode.monitoring.members.outliers import Outlier, outliers
from p2pnode.monitoring.members.words import describe_lowered
from p2pnode.outputs.account import AccountJson, MemberAccountJson, Trait
from p2pnode.outputs.result import LoweredJson
from p2pnode.protocols.committee import Committee

_LOWERED_MAX = 0.3
"""A member stands out if the rule's memory leaves it at most this share of its weight."""

_DECIMALS = 3

_MASKED = "The masks hide each member's update, so nobody can be named."


@dataclass(frozen=True, slots=True)
class AccountTerms:
    """What the account of a network can cover.

    Args:
        not_compared: A sentence that says why the node compares no updates, or None if it does.
        weighs_by_length: Whether each site scales its update by its number of samples, so that lengths show nothing.
        measured_from: The member from whose own model the updates are measured, if there is no common one.
        can_spare_one: Whether the network would still tolerate its f without one member.
    """

    not_compared: str | None = None
    weighs_by_length: bool = False
    measured_from: str | None = None
    can_spare_one: bool = True

    @classmethod
    def of(cls, genesis: Genesis, config: NodeConfig) -> Self:
        is_asynchronous = genesis.resolved_recipe.consensus is None
        return cls(
            _why_not_compared(genesis, config.monitoring_time_share),
            weighs_by_length=is_asynchronous and genesis.training.average_samples is not None,
            measured_from=config.name if is_asynchronous else None,
            can_spare_one=_can_spare_one(genesis),
        )

    def counts(self, one: Outlier) -> bool:
        """Returns False if the network's recipe explains this figure.

        If a node's model differs from its peers', that difference seems to be part of all their updates. They then
        seem to respond more alike than they do, so the node's own response counts only if it is negative.
        """
        if one.trait == "responds differently" and one.member == self.measured_from:
            return one.value < 0
        return not (self.weighs_by_length and one.trait in ("long", "short"))


def _why_not_compared(genesis: Genesis, time_share: float) -> str | None:
    recipe = genesis.resolved_recipe
    if recipe.collusion:
        return _MASKED
    if genesis.training.newton:
        return "Newton's method has no updates to compare. `p2pnode estimates` names a site that moves an estimate."
    if len(genesis.members) - (genesis.left_out_name is not None) < MEMBERS_MIN:
        return "Among fewer than three members, nobody can stand out."
    if recipe.slices > 1 or recipe.preconditioned or recipe.exchanging(genesis.committee).n < len(genesis.members):
        return "With slices, circles or a pre-conditioner, a node cannot tell its peers' updates from their vectors."
    return None if time_share else "This node compares no updates, because its monitoring_time_share is 0."


def _can_spare_one(genesis: Genesis) -> bool:
    try:
        genesis.recipe.recipe(Committee(max(len(genesis.members) - 1, genesis.f + 1), genesis.f))
    except ConfigError:
        return False
    return True


def account_of(figures: Mapping[str, Figures], lowered: Sequence[LoweredJson], terms: AccountTerms) -> AccountJson:
    """Returns the account of the members with these figures, some of whose weights the rule's memory has `lowered`."""
    seen: dict[str, dict[Trait, str]] = {name: {} for name in figures}
    if terms.not_compared is None:
        for one in outliers(figures, terms.counts):
            seen[one.member][one.trait] = "lately " * one.is_recent + _describe(one)
    for entry in lowered:
        if entry["factor"] <= _LOWERED_MAX:
            seen[entry["member"]]["lowered"] = f"the rule's memory now leaves it {entry['factor']:.0%} of its weight"
    return {
        "members": [_member(name, one, seen[name]) for name, one in figures.items()],
        "notes": [*filter(None, [terms.not_compared]), *describe_lowered(lowered)],
        "can_spare_one": terms.can_spare_one,
    }


def _member(name: str, figures: Figures, seen: Mapping[Trait, str]) -> MemberAccountJson:
    def shown(mean: Mean, signs_min: int = 0) -> float | None:
        return round(mean.whole, _DECIMALS) if mean.steps and mean.signs >= signs_min else None

    return {
        "name": name,
        "weight": None if (weight := shown(figures.weight)) is None else min(weight, 1.0),
        "trained": shown(figures.trained),
        "length": _ratio(figures.length.whole) if figures.length.steps else None,
        "agreement": shown(figures.agreement, SIGNS_MIN),
        "response": shown(figures.response, SIGNS_MIN),
        "stands_out": [*seen],
        "observation": "; ".join(seen.values()) or None,
    }


def _describe(one: Outlier) -> str:
    figures = f"{round(one.value, _DECIMALS):+.2f}, theirs {one.usual:+.2f}"
    match one.trait:
        case "idle":
            return f"it sent an empty update in {1 - one.value:.0%} of the steps"
        case "long" | "short":
            return f"its updates are {_ratio(one.value):g} times as long as the median one"
        case "disagrees":
            return f"it {'opposes' if one.value < 0 else 'hardly agrees with'} the others (agreement {figures})"
        case "responds differently":
            return f"it does not respond to the model's moves as the others do (response {figures})"
    return f"it has had {one.value:.0%} of an equal weight"


def _ratio(logarithm: float) -> float:
    return float(f"{math.exp(logarithm):.2g}")
