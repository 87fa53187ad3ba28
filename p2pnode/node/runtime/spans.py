"""Sets of rounds as ranges, so that a node can say which rounds it saw or missed. Step 0 is round 1."""

from collections.abc import Sequence

Spans = tuple[tuple[int, int], ...]
"""The first and the last round of each range, in ascending order."""

SPANS_MAX = 64
"""Ranges that a node remembers. Beyond them it knows only the number of the rounds."""


def extended(spans: Spans | None, first: int, last: int) -> Spans | None:
    """With these rounds, which begin no earlier than the others. None stands for rounds that are not all known."""
    if spans is None:
        return None
    if spans and first <= spans[-1][1] + 1:
        return (*spans[:-1], (spans[-1][0], last))
    return (*spans, (first, last)) if len(spans) < SPANS_MAX else None


def in_words(spans: Sequence[Sequence[int]], unit: str = "round") -> str:
    """As in "rounds 3, 18 to 50"."""
    parts = [str(first) if first == last else f"{first} to {last}" for first, last in spans]
    return f"{unit}{'' if spans[0][0] == spans[-1][1] else 's'} {', '.join(parts)}"
