"""A series stays bounded and even, keeps its extremes, and is the same after any restarts."""

import math
import random
from itertools import accumulate, pairwise

import pytest

from p2pnode.arrays.series import Series, lowest, thinned

SEEDS = range(40)


def drawn(seed):
    """Returns items of (step, value), whose steps are multiples of an interval, irregular, or in bursts."""
    draw = random.Random(seed)
    gaps = draw.choice([[1], [7], [64], [100], range(1, 50), [1] * 30 + [5000]])
    steps = accumulate((draw.choice(gaps) for _ in range(draw.randrange(300))), initial=draw.choice([0, 1, 90_001]))
    return draw, [(step, draw.choice([draw.random(), draw.random(), 0.5, math.nan, None])) for step in steps]


def series_of(items, spread=12, latest=3):
    series = Series(spread, latest, [lambda item: item[1]])
    for item in items:
        series.add(item[0], item)
        assert len(series._items) <= 1.25 * (spread + latest) + 2
    return series


def test_series_is_the_same_after_any_restarts_and_repeated_steps():
    for seed in SEEDS:
        draw, items = drawn(seed)
        kept, done = [], 0
        for stop in [*sorted(draw.choices(range(len(items)), k=6)), len(items)]:
            again = max(0, done - draw.choice([0, 1, 40]))
            earlier = [item for item in kept if item[0] < items[again][0]]
            kept, done = list(series_of(earlier + items[again:stop])), stop
        values = {step: value for step, value in items if value is not None}
        extremes = lowest(values), lowest({step: -value for step, value in values.items()})
        at_once = thinned(dict(items), 12, latest=3, keep=extremes)
        assert [step for step, _ in kept] == [*at_once], seed


def test_series_keeps_its_ends_and_its_extremes_and_fills_its_room():
    for seed in SEEDS:
        _, items = drawn(seed)
        kept = list(series_of(items))
        assert (kept[0], kept[-3:]) == (items[0], items[-3:])
        assert min(len(items), 15) <= len(kept) <= 17
        values = [value for _, value in items if value is not None and value >= 0] or [items[0][1]]
        assert {min(values), max(values)} <= {value for _, value in kept}


@pytest.mark.parametrize("spread", [4, 12, 50])
def test_each_dropped_step_closely_follows_one_that_stays(spread):
    for seed in SEEDS:
        steps = [step for step, _ in drawn(seed)[1]]
        kept = thinned(dict.fromkeys(steps), spread)
        farthest = max(step - max(one for one in kept if one <= step) for step in steps)
        assert farthest <= 2 * (steps[-1] - steps[0]) / (spread - 1), seed


@pytest.mark.parametrize("interval", [1, 7, 64, 100])
def test_multiples_of_an_interval_stay_evenly_spaced(interval):
    series = series_of([(step * interval, None) for step in range(3000)], 50, 1)
    gaps = [later - step for (step, _), (later, _) in pairwise(list(series)[:-1])]
    assert max(gaps) <= 2.2 * min(gaps)
    assert series.stride in gaps
