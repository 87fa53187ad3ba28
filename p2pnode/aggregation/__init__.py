"""Robust aggregation: n vectors in, one out, of which at most f are Byzantine.

`registry` lists every rule with its bounds and source, and `apply` runs them. Neither imports torch before the first
aggregation. The other modules hold the rules, one family each, and `kernels` their compiled code.
"""

from p2pnode import compat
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

__getattr__ = compat.former_exports(__name__)
