"""Sudden and exponential growth is a divergence. Steady growth is none, whatever its unit and whoever pushes."""

import math
import random

import numpy as np
import pytest

from p2pnode.node.runtime.divergence.growth import Growth, size_of


def followed(sizes, local_steps=10, seen=lambda step: True):
    """Returns whether a run with these sizes has diverged, and the steps after which a model was kept."""
    growth, kept = Growth(sizes[0]), []
    for step in filter(seen, range(1, len(sizes))):
        kept += [step - 1] * growth.observe(step, sizes[step - 1], sizes[step], local_steps)
        if step in (2, 7, 300):  # The node restarts, and repeats a step.
            growth = Growth.load(growth.dump())
            assert not growth.observe(step, 1.0, 1e30, local_steps)
    return growth.has_diverged(sizes[-1]), kept


def steady(draw):
    """Targets in any unit, reached at once, at a constant speed, or with a warm-up that may begin at zero."""
    steps, unit, power = draw.choice([2, 5, 40, 600]), 10 ** draw.uniform(-3, 9), draw.choice([0, 0.5, 1, 2, 3])
    initial, idle = draw.choice([0.0, 0.02, 1.0]), draw.choice([0, 0, 1])
    return [initial] * (1 + idle) + [initial + unit * (step / steps) ** power for step in range(1, steps + 1)]


def test_steady_growth_in_any_unit_is_no_divergence_also_after_an_absence():
    for seed in range(100):
        sizes = steady(draw := random.Random(seed))
        away = range(draw.randrange(len(sizes)), draw.randrange(len(sizes)))
        assert not followed(sizes)[0], seed
        assert not followed(sizes, seen=lambda step, away=away: step not in away)[0], seed


def test_attackers_that_hold_the_model_back_and_then_push_it_cause_no_divergence():
    for seed in range(60):
        draw, growth, model = random.Random(seed), Growth(0.05), 0.05
        update, local_steps = 10 ** draw.uniform(-3, 6), draw.choice([1, 10, 500])
        steps = draw.choice([5, 100, 100, 1500])
        release, hurried = draw.choice([steps // 2, draw.randrange(steps)]), draw.choice([0, 1, steps // 2])
        for step in range(1, steps + 1):
            length = update / (local_steps if step <= hurried else 1)
            growth.observe(step, model, model + length, local_steps)
            model += 3 * length * (step > release)
        assert not growth.has_diverged(model), seed


def test_explosion_after_any_steady_growth_is_a_divergence_and_the_kept_model_is_from_just_before_it():
    for seed in range(100):
        sizes = steady(draw := random.Random(seed))
        sizes += [sizes[-1]] * max(4, len(sizes))
        calm, steps = len(sizes) - 1, draw.choice([1, 3, len(sizes) // 2])
        top = 1e6 * max(sizes[-1], 0.1)
        sizes += [sizes[-1] * (top / sizes[-1]) ** (step / steps) for step in range(1, steps + 1)]
        diverged, kept = followed(sizes + [top] * draw.choice([0, 50]) * (steps <= 3))
        assert diverged, seed
        assert calm <= kept[-1], seed
        assert sizes[kept[-1]] <= 1.5 * max(sizes[calm], 0.1), seed


def test_noisy_explosion_from_the_start_leaves_a_grown_model_only_after_a_chance_calm():
    grown = []
    for seed in range(100):
        draw, sizes = random.Random(seed), [0.3]
        for _ in range(30):
            sizes.append(sizes[-1] * draw.lognormvariate(1, 0.7))
        diverged, kept = followed(sizes)
        assert diverged, seed
        grown += [sizes[step] / sizes[0] for step in kept if sizes[step] > 5 * sizes[0]]
    assert len(grown) <= 3
    assert all(factor < 30 for factor in grown)


def test_exponential_growth_is_no_divergence_if_it_comes_to_rest():
    rising = [0.1 * 2**step for step in range(24)]
    assert followed(rising, local_steps=1)[0]
    assert not followed(rising + rising[-1:] * 4, local_steps=1)[0]
    assert not followed(rising + rising[-1:] * 4, local_steps=1, seen=lambda step: not 10 < step < 14)[0]


def test_node_that_was_away_notices_an_explosion():
    assert followed([0.2, 0.25, 0.26, *[1e7] * 30], seen=lambda step: not 2 < step < 27)[0]


def test_model_that_returns_from_an_explosion_has_not_diverged():
    assert followed([0.2, 0.2, 0.21, 500, 400])[0]
    assert not followed([0.2, 0.2, 0.21, 500, 0.3])[0]


def test_surge_in_a_slow_growth_keeps_the_model_before_it():
    assert followed([0.2, 0.3, 0.35, 0.39, 0.44, 1.3, 9, 1e4]) == (True, [1, 4])


def test_second_explosion_does_not_replace_the_kept_model():
    assert followed([0.2, 0.21, 0.21, 9, 9, 9, 1e6]) == (True, [2])


def test_no_model_is_kept_of_a_run_that_explodes_from_its_first_step():
    assert followed([0.2, 1e3, 1e7, 1e11]) == (True, [])
    assert followed([0.2, 1e14]) == (True, [])


def test_long_run_keeps_few_marks_and_writes_few_models():
    growth, draw = Growth(0.1), random.Random(0)
    sizes = ((step, 0.1 * step**0.25) for step in range(1, 10_000))
    assert sum(growth.observe(step, size, size * draw.uniform(1, 1.3), 1) for step, size in sizes) < 20
    assert len(growth.marks) < 150


@pytest.mark.parametrize(("value", "size"), [(-3, 3), (0, 0), (1e30, 1e30), (math.nan, math.inf)])
def test_size_is_the_root_mean_square_also_beyond_the_squares_of_float32(value, size):
    assert size_of(np.full(1000, value, np.float32)) == pytest.approx(size)
