"""Derives the genesis under which an unfinished run of an earlier release goes on.

The engines compute one revision. A network that has agreed on another arithmetic or on a former rule is *outdated*.
Each site derives the same successor from its genesis alone, so the sites need no vote and can upgrade in any order. The
successor has its own hash. So no signature of one network counts in the other, and no round mixes two arithmetics.

To change a rule, raise `REVISION` and append a step to `_STEPS`. Never edit a released step: certificates of upgraded
runs verify through it. For the same reason, the steps spell out their names and numbers.
"""

from collections.abc import Callable, Mapping
from typing import Any

from p2pnode.legacy.genesis import FIRST_TRAINING

REVISION = 11
"""The revision of the arithmetic that all members compute in a round or a step. Every new genesis states it."""

Values = dict[str, Any]

_UNSTATED_RULES = {"trimmed": "trimmed-mean", "consensus": "huber-mean"}
_FORMER_RULES = ("sized-huber-mean", "remembering-huber-mean", "narrow-huber-mean", "group-huber-mean")


def upgraded(genesis: Values) -> Values | None:
    """Returns the values of the genesis that follows an outdated one, or None if today's engines compute this one.

    The caller links the result to its predecessor. The result may itself be outdated.
    """
    return next(filter(None, (step(genesis) for step in _STEPS)), None)


def stated_rule(recipe: Mapping[str, Any]) -> str | None:
    """Returns the rule that a recipe's settings mean. Without a name, that is the default of the first release."""
    if recipe.get("rule") is not None or recipe.get("secure_aggregation"):
        return recipe.get("rule")
    return _UNSTATED_RULES.get(recipe["name"])


def stand_in(rule: str | None) -> str | None:
    """Returns a rule of today with the bounds of a former one, or None if the rule is no former one."""
    before, plus, last = (rule or "").rpartition("+")
    return f"{before}{plus}huber-mean" if last.partition("=")[0] in _FORMER_RULES else None


def without_rule_state(checkpoint: Values) -> Values:
    """Returns the arrays of an outdated network's checkpoint without the memory of its rule and of Newton's method.

    Today's rule would misread them, so it begins with none. The model, optimizer, scores and best model stay.
    """
    of_rule = ("accounts", "cap", "study", *(("bound",) if "newton" in checkpoint else ()))
    return {
        name: array
        for name, array in checkpoint.items()
        if name not in of_rule and not name.startswith(("judge.", "newton"))
    }


def _to_revision_9(genesis: Values) -> Values | None:
    recipe, training = genesis["recipe"], dict(genesis["training"])
    rule = _rule_of_revision_9(recipe)
    if genesis["version"] > 1 and rule == recipe["rule"] and (recipe.get("revision") or 1) >= _last_change(genesis):
        return None
    if genesis["version"] == 1 and training.keys() == FIRST_TRAINING:
        training["lr"] = float(f"{training['lr'] * (1 - training['momentum']):.12g}")
    if training.get("newton") and genesis.get("left_out") is None:
        # Newton's method begins anew from the handed-over model, and the estimates need its last rounds.
        training["steps"] += 100 if recipe.get("secure_aggregation") else 40
    recipe = recipe | {"rule": rule, "revision": 9}
    waits_for_all = recipe["name"] == "trimmed" and recipe.get("redundancy") is None and recipe.get("circle") is None
    if recipe.get("patience_max") is None and (waits_for_all or recipe["name"] == "consensus"):
        patience = 5.0 if recipe.get("patience") is None else recipe["patience"]
        recipe["patience_max"] = patience if patience < 5 else max(patience, 600.0)
    return genesis | {"version": 2, "recipe": recipe, "training": training}


def _rule_of_revision_9(recipe: Values) -> str | None:
    """Returns the default in place of an earlier default. A rule that the members have chosen stays, if it exists."""
    rule: str | None = recipe["rule"]
    if recipe["name"] == "consensus" and not recipe.get("secure_aggregation") and (rule is None or stand_in(rule)):
        before = [part for part in (rule or "").split("+")[:-1] if part != "nnm"]
        return "+".join([*before, "judged-huber-mean"])
    was_default = rule is None or (rule == "rotated-trimmed-mean" and (recipe.get("revision") or 1) < 9)
    if recipe["name"] == "trimmed" and was_default:
        in_parts = recipe.get("slices") or recipe.get("circle") is not None
        waits_otherwise = recipe.get("gather") == "all" or recipe.get("redundancy") is not None
        return "rotated-trimmed-mean" if in_parts or waits_otherwise else "judged-trimmed-mean"
    return stand_in(rule) or rule


def _last_change(genesis: Values) -> int:
    """Returns the last revision up to 9 that has changed what this network computes."""
    recipe = genesis["recipe"]
    if genesis.get("keep_best") or genesis.get("rollback"):
        return 9
    if recipe["name"] != "consensus":
        rotates = (recipe["rule"] or "").endswith(("rotated-trimmed-mean", "judged-trimmed-mean"))
        return 7 if rotates else 2 if genesis.get("certify") else 1
    if genesis["training"].get("newton"):
        return 6
    return 8 if recipe.get("secure_aggregation") and not recipe.get("shared_noise") else 5


def _to_revision_10(genesis: Values) -> Values | None:
    """The default rule of `consensus` has new judges, masks have another vote on the bound, and `sparse` other blocks.

    With f = 0, that rule has no judges either way, but its `accounts` in the common state have changed. The sums
    of Newton's method have other rows unless they are masked, so that method begins anew.
    """
    recipe, training = genesis["recipe"], genesis["training"]
    if recipe["name"] != "consensus" or (recipe.get("revision") or 1) >= 10:
        return None
    if training.get("newton"):
        has_changed = not recipe.get("secure_aggregation")
        if genesis.get("left_out") is None:
            genesis = genesis | {"training": training | {"steps": training["steps"] + 40}}
    elif recipe.get("secure_aggregation"):
        has_changed = genesis["f"] > 0 and not recipe.get("shared_noise")
    else:
        has_changed = recipe["rule"].endswith("judged-huber-mean") or recipe.get("codec") == "sparse"
    return genesis | {"recipe": recipe | {"revision": 10}} if has_changed else None


def _to_revision_11(genesis: Values) -> Values | None:
    """The inner products of `consensus` are those of integers, and quantized updates have seams.

    Under masks, only an outer step with momentum takes such products. Newton's method has none.
    """
    recipe, training = genesis["recipe"], genesis["training"]
    if recipe["name"] != "consensus" or (recipe.get("revision") or 1) >= 11:
        return None
    if recipe.get("secure_aggregation"):
        is_default = recipe.get("outer_momentum") is None
        if training.get("newton") or not (
            recipe.get("outer_momentum") or (is_default and not recipe.get("shared_noise"))
        ):
            return None
    if training.get("newton") and genesis.get("left_out") is None:
        genesis = genesis | {"training": training | {"steps": training["steps"] + 40}}
    return genesis | {"recipe": recipe | {"revision": 11}}


_STEPS: tuple[Callable[[Values], Values | None], ...] = (_to_revision_9, _to_revision_10, _to_revision_11)
