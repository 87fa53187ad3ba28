"""Lists and counts in messages."""

from collections.abc import Sequence

_SHOWN_MAX = 8


def listed(items: Sequence[object]) -> str:
    """The first few items, with text in quotation marks and its control characters escaped."""
    more = f" and {len(items) - _SHOWN_MAX:,} more" if len(items) > _SHOWN_MAX else ""
    return ", ".join(map(repr, items[:_SHOWN_MAX])) + more


def counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
