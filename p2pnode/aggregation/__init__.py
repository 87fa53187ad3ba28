"""Robust aggregation: n vectors in, one out, of which at most f are Byzantine.

`registry` lists every rule with its bounds and source, and `apply` runs them. Neither imports torch before the first
aggregation. `rules` holds the arithmetic, one family in each module, and `kernels` its compiled code.

The package imports its public names on first use. The trusted core uses some of its modules, and must not load the
registry, which can load a user's code.
"""

from pkgutil import resolve_name
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pnode.aggregation.apply import AggregationResult, aggregate, aggregate_with_info
    from p2pnode.aggregation.registry import PRE_AGGREGATIONS, RULES, find
    from p2pnode.aggregation.rule import PreAggregation, Rule

__all__ = [
    "PRE_AGGREGATIONS",
    "RULES",
    "AggregationResult",
    "PreAggregation",
    "Rule",
    "aggregate",
    "aggregate_with_info",
    "find",
]

_PUBLIC_MODULES = {
    "apply": ("AggregationResult", "aggregate", "aggregate_with_info"),
    "registry": ("PRE_AGGREGATIONS", "RULES", "find"),
    "rule": ("PreAggregation", "Rule"),
}


def __getattr__(name: str) -> object:
    if name in _PUBLIC_MODULES:
        return resolve_name(f"{__name__}.{name}:")
    for module, names in _PUBLIC_MODULES.items():
        if name in names:
            return resolve_name(f"{__name__}.{module}:{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
