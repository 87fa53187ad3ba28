"""A run that lost most of its steps fails, however often its node restarts."""

import pytest

from p2pnode.errors import ConfigError
from p2pnode.node.runtime.lost_steps import WorkRecord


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


@pytest.mark.parametrize(("text", "reason"), [("{", "delete it"), ('{"version": 2}', "work format 2")])
def test_damaged_or_newer_record_is_refused(tmp_path, text, reason):
    (tmp_path / "work").write_text(text)
    with pytest.raises(ConfigError, match=reason):
        WorkRecord(tmp_path / "work", b"a", 0)
