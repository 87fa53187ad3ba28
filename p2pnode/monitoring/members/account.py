"""Turns a node's figures into the account of its members, with the words that every view shows."""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.monitoring.members.figures import Figures, Mean
from p2pnode.monitoring.members.measures import MEMBERS_MIN, SIGNS_MIN
from p2pnode.monitoring.members.outliers import Outlier, clearest_minority, outliers
from p2pnode.monitoring.members.words import describe_effect, describe_length
from p2pnode.outputs.account import AccountJson, HarmJson, MemberAccountJson, RemovalJson, Trait
from p2pnode.outputs.result import LoweredJson
from p2pnode.protocols.committee import Committee

_LOWERED_MAX = 0.3
"""The words on a member that stands out add that the judges leave it at most this share of its weight.

That alone names nobody: the judges also lower a sound site that leads the others, as with a better optimizer.
"""

_SIZES_APART_MAX = 100
"""Where sites scale their updates by their sizes, only a larger factor makes a length stand out."""

_DECIMALS = 3

_MASKED = "The masks hide each member's update and its pull, so nobody can be named for a faulty one."


@dataclass(frozen=True, slots=True)
class AccountTerms:
    """What the account of a network can cover.

    Args:
        not_compared: A sentence that says why the node compares no updates, or None if it does.
        weighs_by_length: Whether each site scales its update by its number of samples.
        is_private: Whether the updates have the noise of differential privacy.
        is_defended: Whether f is above 0.
        can_spare_one: Whether the network would still tolerate its f without one member.
        blur: How far the members' models may differ before a step, as a share of a usual update. Each node may leave
            out other f of the gathered models, by its own judge or because they are late.
        me: The name of this node, from whose own model it measures all updates.
        unit: The recipe's word for a step.
    """

    not_compared: str | None = None
    weighs_by_length: bool = False
    is_private: bool = False
    is_defended: bool = True
    can_spare_one: bool = True
    blur: float = 0.0
    me: str | None = None
    unit: str = "step"

    @classmethod
    def of(cls, genesis: Genesis, config: NodeConfig) -> Self:
        is_asynchronous = genesis.resolved_recipe.consensus is None
        mixes_models = is_asynchronous and genesis.resolved_recipe.exchanges[0].what == "model"
        return cls(
            _why_not_compared(genesis, config.monitoring_time_share),
            weighs_by_length=is_asynchronous and genesis.training.average_samples is not None,
            is_private=genesis.training.privacy is not None,
            is_defended=genesis.f > 0,
            can_spare_one=_can_spare_one(genesis),
            blur=genesis.f / genesis.committee.gather_quorum if mixes_models else 0.0,
            me=config.name,
            unit="step" if is_asynchronous else "round",
        )

    def counts(self, one: Outlier) -> bool:
        """Returns False if the network's recipe explains this figure.

        A node never lowers itself. If its peers do, their models lack its last update, and so they all seem to oppose
        its next one. Where the models differ, a weight is also only an estimate, which a few long coordinates decide.
        """
        is_own_direction = one.member == self.me and one.trait in ("disagrees", "responds differently")
        if self.blur and (is_own_direction or one.trait == "little weight"):
            return False
        if self.weighs_by_length and one.trait in ("long", "short"):
            return abs(one.value) > math.log(_SIZES_APART_MAX)
        return True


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
    if not genesis.f:
        return True
    try:
        genesis.recipe.recipe(Committee(len(genesis.members) - 1, genesis.f))
    except ConfigError:
        return False
    return True


def account_of(
    figures: Mapping[str, Figures], lowered: Sequence[LoweredJson], terms: AccountTerms, harm: HarmJson | None = None
) -> AccountJson:
    """Returns the account of the members with these figures, some of whose weights the rule's memory has `lowered`."""
    seen: dict[str, dict[Trait, str]] = {name: {} for name in figures}
    if terms.not_compared is None:
        harmed = harm is not None and harm["level"] != "none"
        best_step = None if harm is None else harm["best_step"] or 0
        found = [one for one in outliers(figures, best_step, harmed=harmed) if terms.counts(one)]
        for one in found if terms.is_defended else clearest_minority(found, len(figures)):
            seen[one.member][one.trait] = "lately " * one.is_recent + _describe(one, terms.unit) + one.when(terms.unit)
    for entry in lowered:
        if seen[entry["member"]] and entry["factor"] <= _LOWERED_MAX:
            seen[entry["member"]]["lowered"] = "the judges have lowered its weight"
    return {
        "members": [_member(name, one, seen[name]) for name, one in figures.items()],
        "harm": harm,
        "removed": [],
        "notes": [*_blind_spots(figures, terms)],
        "can_spare_one": terms.can_spare_one,
    }


def completed(account: AccountJson, proven: Collection[str], removed: Sequence[RemovalJson]) -> AccountJson:
    """Returns the account with what the updates do not show: the members that are proven to equivocate, or removed."""

    def accused(one: MemberAccountJson) -> MemberAccountJson:
        observation = "; ".join(filter(None, ["it has equivocated, and this node has the proof", one["observation"]]))
        return {**one, "stands_out": ["proven", *one["stands_out"]], "observation": observation}

    members = [accused(one) if one["name"] in proven else one for one in account["members"]]
    return {**account, "members": members, "removed": [*removed]}


def _blind_spots(figures: Mapping[str, Figures], terms: AccountTerms) -> Iterator[str]:
    """Yields a sentence for each reason why a fault may not show in this network."""
    if terms.not_compared is not None:
        yield terms.not_compared
        return
    if any(one.agreement.steps and one.agreement.signs < SIGNS_MIN for one in figures.values()):
        yield "Too few weights change to compare the updates' directions, so wrong labels may not show."
    elif terms.is_private:
        yield "The noise of --privacy hides the updates' directions, so wrong labels may not show."
    if terms.weighs_by_length:
        yield "Each site scales its update by its number of samples, so a wrong learning rate may not show."


def _member(name: str, figures: Figures, seen: Mapping[Trait, str]) -> MemberAccountJson:
    def shown(mean: Mean, signs_min: int = 0) -> float | None:
        return round(mean.whole, _DECIMALS) if mean.steps and mean.signs >= signs_min else None

    pull, weight = shown(figures.pull), shown(figures.weight)
    effect = describe_effect(weight, pull) if seen else []
    return {
        "name": name,
        "pull": pull,
        "weight": None if weight is None else min(weight, 1.0),
        "trained": shown(figures.trained),
        "length": _ratio(figures.length.whole) if figures.length.steps else None,
        "agreement": shown(figures.agreement, SIGNS_MIN),
        "response": shown(figures.response, SIGNS_MIN),
        "stands_out": [*seen],
        "observation": "; ".join([*seen.values(), *effect]) or None,
    }


def _describe(one: Outlier, unit: str) -> str:
    figures = f"{round(one.value, _DECIMALS):+.2f}, theirs {one.usual:+.2f}"
    match one.trait:
        case "idle":
            return f"it sent an empty update in about {1 - one.value:.0%} of the {unit}s"
        case "long" | "short":
            return f"its updates are {describe_length(_ratio(one.value))} times as long as the median one"
        case "disagrees":
            return f"it opposes the others (agreement {figures})"
        case "responds differently":
            return f"it does not respond to the model's moves as the others do (response {figures})"
    return "it has far less weight than the others"


def _ratio(logarithm: float) -> float:
    return float(f"{math.exp(logarithm):.2g}")
