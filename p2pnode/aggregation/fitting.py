"""Fits what a node gathered to a rule that was defined for a fixed number of gradients."""

from p2pnode.aggregation.rule import Rule
from p2pnode.errors import ConfigError

_BY_LENGTH = frozenset(
    {"pre_aggregation:clip", "pre_aggregation:adaptive_robust_clip", "elimination:gradient_elimination"}
)


def measures_lengths(rule: Rule) -> bool:
    """Whether the rule clips or ranks vectors by their distance from zero. It must get updates, not models."""
    return any(part.kernel in _BY_LENGTH for part in (*rule.before, rule))


def usable_rows(rule: Rule, rows: int, f: int, own: int, turn: int) -> list[int]:
    """The most rows that the rule can aggregate, ascending, with the node's own.

    The theorem guard checks a quorum's rows. A late or patient node gathers more, and a rule that searches subsets may
    refuse so many. Any quorum of them could have arrived first, so leaving out the rest keeps every guarantee.

    Args:
        turn: decides which rows are left out, so that it is not always the same members'.
    """
    count = next((count for count in range(rows, 0, -1) if _accepts(rule, count, f)), rows)
    return sorted(sorted(range(rows), key=lambda row: (row != own, (row - turn) % rows))[:count])


def _accepts(rule: Rule, rows: int, f: int) -> bool:
    try:
        rule.check(rows, f)
    except ConfigError:
        return False
    return True
