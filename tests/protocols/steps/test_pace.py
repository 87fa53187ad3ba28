"""The wait follows the length of a step, and attackers that time their vectors for each node at most double it."""

from random import Random

import pytest

from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps import pace
from p2pnode.protocols.steps.pace import Pace


def plan(**options):
    return build_recipe("trimmed", Committee(5, 1), **options).step_plan(1000)


def waits(quorums, **options):
    one = Pace(plan(**options))
    return [one.wait_after_quorum(Slot(step), now) for step, now in enumerate(quorums)]


def test_wait_is_half_a_step_within_the_limits_of_the_plan():
    assert waits([0, 2, 4]) == [0, 1, 1]
    assert waits([0, 10_000, 20_000]) == [0, 5, 600]
    assert waits([0, 40, 80, 82], patience=7) == [7, 7, 20, 7]
    assert waits([0, 40], patience=0) == [0, 0]


def test_outage_lengthens_no_wait_but_steps_that_stay_longer_do():
    assert waits([0, 2, 1002, 1004])[2:] == [1, 1]
    assert waits([0, 900, 906]) == [0, 5, 3]
    assert waits([0, *range(2, 100, 10)])[-1] == 5


def test_later_slots_of_a_step_neither_wait_nor_count_as_steps():
    one = Pace(plan())
    slots = Slot(0), Slot(0, 0, 1), Slot(1), Slot(1, 0, 1)
    assert [one.wait_after_quorum(slot, now) for now, slot in enumerate(slots)] == [0, 0, 1, 0]


def slowdown(chosen, early, seconds, f, steps):
    """The mean step, relative to the slowest honest node's `seconds` for its training and broadcast.

    In step t, node i gets `early[t][i]` of the attackers' vectors at once, and waits in vain for the others. With −1,
    it gets them all together with the last honest one.
    """
    paces, entered = [Pace(chosen) for _ in seconds], [0.0] * len(seconds)
    for step in range(steps):
        proposed = [at + own for at, own in zip(entered, seconds, strict=True)]
        latest_first = sorted(proposed, reverse=True)
        for node, count in enumerate(early[step % len(early)]):
            quorum = max(proposed[node], latest_first[max(0, count)])
            end = quorum + paces[node].wait_after_quorum(Slot(step), quorum)
            entered[node] = min(end, latest_first[0]) if count in (-1, f) else end
    return max(entered) / steps / max(seconds)


def worst_slowdown(seed, f, tries):
    """Climbs from a random schedule of the attackers to a more harmful one."""
    random, chosen, worst = Random(seed), plan(), 0.0
    seconds = [random.choice((1, 1, 0.1)) for _ in range(3 * f + 1)]
    early = [[random.randint(-1, f) for _ in seconds] for _ in range(random.randint(2, 10))]
    for _ in range(tries):
        changed = [[*row] for row in early]
        for _ in range(2):
            random.choice(changed)[random.randrange(len(seconds))] = random.randint(-1, f)
        if (found := slowdown(chosen, changed, seconds, f, 40)) >= worst:
            worst, early = found, changed
    return slowdown(chosen, early, seconds, f, 1000)


@pytest.mark.parametrize("f", [1, 2])
def test_searching_attackers_double_the_steps_at_most(f):
    assert 1.9 < max(worst_slowdown(seed, f, 60) for seed in range(3)) <= 2


def test_search_defeats_a_node_that_remembers_only_its_last_step(monkeypatch):
    monkeypatch.setattr(pace, "REMEMBERED_STEPS", 1)
    assert worst_slowdown(0, 2, 100) > 3
