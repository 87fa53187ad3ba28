"""Builds the common model from a network's settings. The trusted core receives these only as plain values."""

from collections.abc import Sequence

from p2pnode.aggregation.registry import find
from p2pnode.aggregation.reproducible import PlainPreAggregation, PlainRule
from p2pnode.aggregation.rule import PreAggregation
from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.defence.choose import new_accounts, new_cap
from p2pnode.defence.common_model import CommonModel
from p2pnode.updates.payload import Shapes


def first_model(
    vector: Vector, recipe: Recipe, training: Training, f: int, names: Sequence[str] = (), shapes: Shapes = ()
) -> CommonModel:
    """Returns the common model that starts at `vector`, of shape (d,), and changes this vector in place.

    `names` are the members' names; see `Accounts`. Newton's method keeps no accounts and no cap: it converges only if
    equal statements always get equal weights.
    """
    assert recipe.consensus is not None
    rule = plain_rule(recipe.exchanges[0].rule)
    return CommonModel(
        vector,
        recipe.consensus,
        rule,
        f,
        steps=training.steps,
        memory=recipe.local_steps * (1 - training.momentum),
        average_samples=training.average_samples,
        shapes=shapes,
        accounts=None if training.newton else new_accounts(rule, names),
        cap=None if training.newton else new_cap(rule, recipe.consensus),
    )


def plain_rule(name: str) -> PlainRule:
    """Parses the name of a rule that has passed `require_reproducible`, such as "clip=2+trimmed-mean"."""
    rule = find(name)
    return PlainRule(rule.name.rpartition("+")[2], tuple(map(_plain_pre_aggregation, rule.before)))


def _plain_pre_aggregation(part: PreAggregation) -> PlainPreAggregation:
    radius = part.values.get("c", part.parameters[0].default) if part.parameters else None
    return PlainPreAggregation(part.name.partition("=")[0], radius)
