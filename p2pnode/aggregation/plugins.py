"""Aggregation rules from other installed distributions.

A plug-in is an entry point of the group `p2pnode.rules` with the rule's name. Its object is a `Rule` whose kernel is
"package.module:function": it takes finite (n, d) vectors and the rule's `arguments`, and returns (d,).
"""

from collections.abc import Collection

from p2pnode.aggregation.rule import ARGUMENTS, BROADCAST_KINDS, Rule
from p2pnode.errors import ConfigError
from p2pnode.extensions.plugins import discover, distribution_of, load

GROUP = "p2pnode.rules"


def plugin_names(built_in: Collection[str]) -> list[str]:
    """Names of all plug-in rules, without importing them.

    Raises:
        ConfigError: a plug-in has a built-in name or alias.
    """
    points = discover(GROUP)
    for name, point in points.items():
        if name in built_in:
            raise _shadowed(distribution_of(point), name)
    return list(points)


def plugin_rule(name: str, built_in: Collection[str]) -> Rule | None:
    """The plug-in rule of this name, or None.

    Raises:
        ConfigError: a plug-in has a built-in name or alias, or this one is no valid rule.
    """
    if name not in plugin_names(built_in):
        return None
    rule = load(GROUP, name)
    source = distribution_of(discover(GROUP)[name])
    if not isinstance(rule, Rule):
        raise ConfigError(
            f"{GROUP}: {name!r}, of {source}, is no Rule", remedy=f"fix or uninstall {source}", code="plugin.invalid"
        )
    for alias in rule.aliases:
        if alias in built_in:
            raise _shadowed(source, alias)
    if (wrong := _mistake(rule, name)) is not None:
        raise ConfigError(
            f"{GROUP}: {name!r}, of {source}: {wrong}", remedy=f"fix or uninstall {source}", code="plugin.invalid"
        )
    return rule


def _shadowed(source: str, name: str) -> ConfigError:
    return ConfigError(
        f"{GROUP}: {source} offers a rule {name!r}, which is built in",
        remedy="rename it there, or uninstall it",
        code="plugin.name-taken",
    )


def _mistake(rule: Rule, name: str) -> str | None:
    """A mistake that would otherwise fail at the first aggregation."""
    module, _, function = rule.kernel.partition(":")
    if rule.name != name:
        return f"its name is {rule.name!r}"
    if "." not in module or not function.isidentifier():
        return f"kernel = {rule.kernel!r} is not of the form package.module:function"
    if not set(rule.arguments) <= set(ARGUMENTS):
        return f"arguments = {rule.arguments!r}: there are {', '.join(ARGUMENTS)}"
    if set(rule.bounds) != set(BROADCAST_KINDS):
        return f"bounds are for {', '.join(rule.bounds) or 'none'}, and must be for {', '.join(BROADCAST_KINDS)}"
    return None
