"""Builds the common model from a network's settings. The trusted core receives these only as plain values."""

from p2pnode.aggregation.registry import find
from p2pnode.aggregation.reproducible import PlainPreAggregation, PlainRule
from p2pnode.aggregation.rule import PreAggregation
from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.updates.common_model import CommonModel


def first_model(vector: Vector, recipe: Recipe, training: Training, f: int) -> CommonModel:
    """Returns the common model that starts at `vector`, of shape (d,), and changes this vector in place."""
    assert recipe.consensus is not None
    return CommonModel(
        vector,
        recipe.consensus,
        plain_rule(recipe.exchanges[0].rule),
        f,
        steps=training.steps,
        memory=recipe.local_steps * (1 - training.momentum),
        average_samples=training.average_samples,
    )


def plain_rule(name: str) -> PlainRule:
    """Parses the name of a rule that has passed `require_reproducible`, such as "clip=2+trimmed-mean"."""
    rule = find(name)
    return PlainRule(rule.name.rpartition("+")[2], tuple(map(_plain_pre_aggregation, rule.before)))


def _plain_pre_aggregation(part: PreAggregation) -> PlainPreAggregation:
    radius = part.values.get("c", part.parameters[0].default) if part.parameters else None
    return PlainPreAggregation(part.name.partition("=")[0], radius)
