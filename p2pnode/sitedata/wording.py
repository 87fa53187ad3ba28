"""Lists, counts and names in messages."""

from collections.abc import Sequence
from typing import Self

from p2pnode.config.data_schema import Column

_SHOWN_MAX = 8


class Doubt(str):
    """A note that a `column` may not mean what the regression takes it to mean, which would make estimates wrong."""

    __slots__ = ("column",)
    column: str

    @classmethod
    def about(cls, column: str, note: str) -> Self:
        doubt = cls(note)
        doubt.column = column
        return doubt


def listed(items: Sequence[object]) -> str:
    """The first few items, with text in quotation marks and its control characters escaped."""
    more = f" and {len(items) - _SHOWN_MAX:,} more" if len(items) > _SHOWN_MAX else ""
    return ", ".join(map(repr, items[:_SHOWN_MAX])) + more


def counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def outcome_names(target: Column) -> dict[str, str]:
    """Returns each class of a target with a name that is clear without the schema, such as `num above 0`."""
    sign = " = " if target.above is None else " "
    return {one: f"{target.name}{sign}{one}" for one in target.classes}
