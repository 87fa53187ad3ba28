"""The wait follows the length of a step, and attackers that time their vectors for each node gain little."""

from random import Random

import pytest

from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps import pace
from p2pnode.protocols.steps.pace import Pace


def plan(**options):
    return build_recipe("trimmed", Committee(5, 1), **options).step_plan(1000)


def waits(quorums_s, **options):
    one, found = Pace(plan(**options)), []
    for step, seconds in enumerate(quorums_s):
        one.enter(1e5 * step)
        found.append(one.wait_after_quorum(Slot(step), 1e5 * step + seconds))
    return found


def test_wait_follows_the_time_of_a_quorum_within_the_limits_of_the_plan():
    assert waits([2, 2]) == [1.7, 1.7]
    assert waits([10_000, 10_000]) == [5, 600]
    assert waits([40, 40, 2, 2], patience=7) == [7, 34, 34, 7]
    assert waits([40, 40], patience=0) == [0, 0]


def test_neither_an_outage_nor_a_short_step_changes_the_wait_but_steps_that_stay_longer_do():
    assert waits([2, 1000, 2, 0, 2]) == [1.7] * 5
    assert waits([2] * 9 + [20] * 3)[-1] == 17


def test_step_in_which_the_node_itself_works_long_has_a_long_wait():
    one = Pace(plan())
    for step, seconds in enumerate((2, 2, 20, 2)):
        one.enter(100 * step)
        one.trained(0, 100 * step + seconds)
        assert one.wait_after_quorum(Slot(step), 100 * step + seconds) == 0.85 * seconds


def test_later_slots_and_steps_without_training_are_no_measure():
    one = Pace(plan())
    one.enter(0)
    assert [one.wait_after_quorum(Slot(1), 2), one.wait_after_quorum(Slot(1, 0, 1), 3)] == [1.7, 0]
    one.enter(3)
    one.skip_training()
    assert one.wait_after_quorum(Slot(2), 3) == 1.7


def harm(chosen, tactics, seconds, f, steps):
    """The mean step, relative to the slowest of the honest nodes' `seconds`, and the honest vectors that are left out.

    In step t, `tactics[t][i]` has the number of the attackers' vectors that node i gets at once, the share of its wait
    after which it gets the others, and the number of attackers that tell it that they have gone on.
    """
    paces, entered, left_out = [Pace(chosen) for _ in seconds], [0.0] * len(seconds), 0
    for step in range(steps):
        proposed = [at + own for at, own in zip(entered, seconds, strict=True)]
        latest_first, row, quorums = sorted(proposed, reverse=True), tactics[step % len(tactics)], []
        for node, (early, share, _) in enumerate(row):
            paces[node].enter(entered[node])
            quorums.append(quorum := max(proposed[node], latest_first[early]))
            wait = paces[node].wait_after_quorum(Slot(step), quorum)
            entered[node] = min(quorum + wait, max(latest_first[0], quorum + share * wait * (early < f)))
        for _ in range(f + 1):
            ends = sorted(entered)
            for node, (*_, claims) in enumerate(row):
                entered[node] = min(entered[node], max(quorums[node], ends[f - claims]) + paces[node].grace)
        left_out += sum(at > min(entered) for at in proposed)
    return max(entered) / steps / max(seconds), left_out


def worst_harm(seed, f, tries, aim):
    """Climbs from a random schedule of the attackers to one that does more of the `aim`-th harm."""
    random, chosen, worst = Random(seed), plan(), 0.0

    def tactic():
        return random.randint(0, f), random.choice((0, 0.8, 1, 1)), random.choice((0, 0, f))

    seconds = [random.choice((1, 1, 1.5 if aim else 0.1)) for _ in range(3 * f + 1)]
    tactics = [[tactic() for _ in seconds] for _ in range(random.randint(1, 6))]
    for _ in range(tries):
        changed = [[*row] for row in tactics]
        for _ in range(2):
            random.choice(changed)[random.randrange(len(seconds))] = tactic()
        if (found := harm(chosen, changed, seconds, f, 24)[aim]) >= worst:
            worst, tactics = found, changed
    return harm(chosen, tactics, seconds, f, 300)[aim]


@pytest.mark.parametrize("f", [1, 2])
def test_searching_attackers_at_most_double_the_steps_and_leave_nobody_out(f):
    assert 1.6 < max(worst_harm(seed, f, 40, aim=0) for seed in range(3)) <= 2
    assert max(worst_harm(seed, f, 40, aim=1) for seed in range(3)) == 0


def test_search_defeats_nodes_that_wait_on_behind_their_peers(monkeypatch):
    monkeypatch.setattr(pace, "GRACE_SHARE", 1000)
    assert worst_harm(0, 1, 60, aim=0) > 2
    assert worst_harm(0, 1, 60, aim=1) > 100


@pytest.mark.parametrize(("exchange_s", "step_s"), [(1, 5), (9, 7)])
def test_wait_counts_the_training_that_has_run_ahead(exchange_s, step_s):
    one = Pace(plan())
    one.trained(0, 10)
    one.enter(entered := 10 + exchange_s)
    one.trained(0, entered + 3, ran_ahead=True)
    assert one.wait_after_quorum(Slot(1), entered + 4) == pytest.approx(pace.WAIT_SHARE * step_s)
