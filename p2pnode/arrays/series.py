"""Keeps a long series in bounded room: evenly over the run, with its latest items and its extremes.

Split the steps into spans of 1, 2, 4, 8, … steps. A step's rank is the longest span in which it is the series' first.
The steps of the highest ranks stay. So the spacing of an evenly spaced series varies by a factor of about two, and a
burst cannot crowd out the rest of an irregular one.

Dropping a step of a low rank changes no higher rank. So the outcome depends only on the steps, and not on when or how
often a series was thinned. A record therefore needs no state beside its items, and a restart changes nothing.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise


def by_rank(steps: Iterable[int]) -> list[int]:
    """Returns the different steps in such an order that any number of the first ones covers the series evenly."""
    ordered = sorted(set(steps))
    ranked = sorted((-(earlier ^ step).bit_length(), step) for earlier, step in pairwise(ordered))
    return ordered[:1] + [step for _, step in ranked]


def thinned[Item](
    items: Mapping[int, Item], spread: int, *, latest: int = 1, keep: Iterable[int | None] = ()
) -> dict[int, Item]:
    """Returns the items that stay, by their ascending steps. No step may be negative.

    Args:
        spread: So many items cover the series evenly, from its first one on.
        latest: So many of the last items stay beside them.
        keep: These steps stay too, as far as the series has them.
    """
    steps = sorted(items)
    split = max(0, len(steps) - latest)
    kept = {*by_rank(steps[:split])[:spread], *steps[split:], *keep}
    return {step: items[step] for step in steps if step in kept}


def lowest(values: Mapping[int, float | None]) -> int | None:
    """Returns the first step with the lowest finite value, or None if no value is finite."""
    finite = ((value, step) for step, value in values.items() if value is not None and math.isfinite(value))
    return min(finite, default=(0, None))[1]


class Series[Item]:
    """A series that thins itself as `thinned` does. It holds at most a quarter more items in between.

    Args:
        measures: Each gives a number of an item, or None. The items with its lowest and its highest value stay.
    """

    def __init__(self, spread: int, latest: int, measures: Sequence[Callable[[Item], float | None]] = ()) -> None:
        self._spread, self._latest, self._measures = spread, latest, measures
        self._items: dict[int, Item] = {}
        self._added = 0
        """The number of items that were added since the last thinning."""

    def __iter__(self) -> Iterator[Item]:
        self._thin()
        return iter(list(self._items.values()))

    def get(self, step: int) -> Item | None:
        """Returns the item of one of the latest steps, or None if there is none."""
        return self._items.get(step)

    def add(self, step: int, item: Item) -> None:
        """Adds an item. It replaces an earlier one of the same step."""
        self._items[step] = item
        self._added += 1
        if 4 * self._added > self._spread + self._latest:
            self._thin()

    @property
    def stride(self) -> int:
        """The median distance between the steps that stay, apart from the latest ones."""
        self._thin()
        older = list(self._items)[: max(0, len(self._items) - self._latest)]
        gaps = sorted(step - earlier for earlier, step in pairwise(older))
        return gaps[len(gaps) // 2] if gaps else 1

    def _thin(self) -> None:
        if self._added:
            self._items = thinned(self._items, self._spread, latest=self._latest, keep=self._extremes())
            self._added = 0

    def _extremes(self) -> Iterator[int | None]:
        for measure in self._measures:
            values = {step: value for step, item in self._items.items() if (value := measure(item)) is not None}
            yield lowest(values)
            yield lowest({step: -value for step, value in values.items()})
