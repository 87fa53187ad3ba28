"""A run that lost most of its steps fails, however often its node restarts."""

from itertools import product

import pytest

from p2pnode.node.runtime.lost_steps import WorkRecord
from p2pnode.node.runtime.spans import SPANS_MAX
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("taken", "discarded", "failure"),
    [
        (range(10), (), None),
        (range(5, 10), (), None),
        (range(6, 10), (), "skipped 6 and discarded 0 of 10"),
        (range(10), range(6), "skipped 0 and discarded 6 of 10"),
        ((0, 1, 2, 6, 7, 8, 9), (0, 1, 9), "skipped 3 and discarded 3 of 10"),
    ],
)
def test_most_steps_must_count_and_restarts_change_no_count(tmp_path, taken, discarded, failure):
    reached = 0
    for step in sorted([*taken, *taken]):
        work = WorkRecord(tmp_path / "work", b"a", 0)
        work.resume(reached, trained=True)
        if step in discarded:
            work.discard(step)
        work.complete(step)
        reached = step + 1
    assert work.taken == len(taken)
    assert work.failure is None if failure is None else failure in work.failure
    assert WorkRecord(tmp_path / "work", b"another network", 0).failure is None


def test_joiner_owes_no_step_from_before_its_time(tmp_path):
    work = WorkRecord(tmp_path / "work", b"a", 90)
    work.resume(90, trained=False)
    work.complete(90)
    assert (work.taken, work.failure, list(tmp_path.iterdir())) == (1, None, [])


@pytest.mark.parametrize(
    ("text", "code", "named"),
    [("{", "file.not-json", "delete"), ('{"version": 4}', "file.newer-format", "work format 4")],
)
def test_damaged_or_newer_record_is_refused(tmp_path, text, code, named):
    (tmp_path / "work").write_text(text)
    with raises(code, match=named):
        WorkRecord(tmp_path / "work", b"a", 0)


def restarted(path, reached):
    work = WorkRecord(path, b"a", 0)
    work.resume(reached, trained=True)
    return work


@pytest.mark.parametrize(
    ("last_rounds", "ruined"),
    [
        ([(False, 0)], True),
        ([(False, 0), (True, 0), (True, 0)], True),
        ([(False, 0), (True, 4)], False),
        ([(False, 3)], False),
        ([(False, 2)], False),
        ([(True, 3)], False),
        ([(True, 0)], False),
    ],
    ids=["last round", "loops gave up", "recovered", "own bad batch", "and a liar", "a liar", "loops ended"],
)
def test_common_model_is_ruined_if_training_from_it_failed_last(tmp_path, last_rounds, ruined):
    rounds = [(True, 4)] * 5 + last_rounds
    for end in range(len(rounds)):
        work = restarted(tmp_path / "work", 0)
        for step, (finite, counted) in enumerate(rounds[: end + 1]):  # it repeats the earlier ones from its log
            if step == end and not finite:
                work.discard(step)
            work.judge_round(step, 4, counted)
            work.complete(step)
    assert ("diverged" in str(restarted(tmp_path / "work", len(rounds)).failure)) == ruined


@pytest.mark.parametrize(
    ("discarded", "ruined"), [((19,), False), ((18, 19), True), ((10, 11, 12), False), ((2, 9, 13, 18, 19), False)]
)
def test_own_model_is_ruined_by_a_new_series_of_discarded_steps(tmp_path, discarded, ruined):
    work = restarted(tmp_path / "work", 0)
    for step in range(20):
        if step in discarded:
            work.discard(step)
        work.judge_step(step)
        work.complete(step)
    assert (restarted(tmp_path / "work", 20).failure is not None) == ruined


def test_record_of_the_first_format_is_read(tmp_path):
    counts = '"first_step": 0, "next_step": 9, "skipped": 1, "discarded": 2, "diverged": false'
    (tmp_path / "work").write_text(f'{{"version": 1, "network": "61", {counts}}}')
    work = restarted(tmp_path / "work", 0)
    assert (work.taken, work.discarded, work.failure, work.missed) == (8, 2, None, None)


@pytest.mark.parametrize("certified", [False, True])
def test_missed_steps_are_named_and_fail_only_a_run_without_a_certificate(tmp_path, certified):
    for number, fates in enumerate(product(("taken", "skipped", "discarded"), repeat=4)):
        work = WorkRecord(path := tmp_path / str(number), b"a", 0)
        for step in (step for step, fate in enumerate(fates) if fate != "skipped"):
            if fates[step] == "discarded":
                work.discard(step)
            work.complete(step)
        work.begin(4)
        work = restarted(path, 4)
        if certified:
            work.vouch()
        missed = [step for first, last in work.missed for step in range(first - 1, last)]
        assert missed == [step for step, fate in enumerate(fates) if fate == "skipped"]
        lost = fates.count("discarded") + (0 if certified else len(missed))
        assert (work.failure is not None) == (lost > fates.count("taken")), fates


def test_record_of_very_many_absences_stays_readable(tmp_path):
    work = WorkRecord(tmp_path / "work", b"a", first := 10**9)
    for count in range(1, SPANS_MAX + 2):
        work.complete(first + 2 * count - 1)
        missed = WorkRecord(tmp_path / "work", b"a", 0).missed
        assert len(missed) == count if count <= SPANS_MAX else missed is None


@pytest.mark.parametrize(("taken", "is_slow"), [(range(0, 60, 6), True), (range(50, 60), False), ((0, 1, 59), False)])
def test_patience_is_advised_to_a_slow_node_and_not_to_an_absent_one(tmp_path, taken, is_slow):
    work = WorkRecord(tmp_path / "work", b"a", 0)
    for step in taken:
        work.complete(step)
    assert ("--patience" in work.failure) is is_slow
