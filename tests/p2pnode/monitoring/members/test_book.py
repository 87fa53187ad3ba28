"""The book's cost is bounded, and no update can spoil it."""

import json

import numpy as np
import pytest

from p2pnode.monitoring.members.book import GAP_MAX, STRIDE_MAX, MemberBook
from tests.member_updates import account, book_of, named, scaled


def test_long_run_of_a_large_model_is_examined_at_both_ends_at_a_bounded_interval_and_at_few_coordinates():
    book = MemberBook("abc", 10**9 + 3, seed=0, steps=100_000)
    due = [step for step in range(100_000) if book.is_due(step)]
    assert due[:40] + due[-40:] == [*range(40), *range(99_960, 100_000)]
    assert np.diff(due).max() == GAP_MAX
    assert 100_000 / STRIDE_MAX < len(due) < 2800
    assert len(set(book.coordinates)) == 4096


@pytest.mark.parametrize(
    ("factor", "steps", "traits"), [(0.1, 1, []), (0.1, 10, ["short"]), (1, 1, []), (9, 1, ["long"])]
)
def test_fewer_local_steps_excuse_only_a_short_update(factor, steps, traits):
    book, random = MemberBook("abc", 100), np.random.default_rng(0)
    for _ in range(10):
        book.record_updates(range(3), random.normal(size=(3, 100)) * [[factor], [1], [1]], [steps, 10, 10])
    assert named(account(book)) == ({"a": traits} if traits else {})


def test_any_updates_of_any_members_give_finite_figures():
    random = np.random.default_rng(0)
    for length in (1, 2, 9, 200):
        book = MemberBook("abcde", length)
        for _ in range(60):
            members = random.permutation(5)[: random.integers(6)].tolist()
            sizes = random.choice([0, 1e-45, 1, 1, 3e38, np.inf, np.nan], (len(members), 1))
            book.record_updates(members, sizes * random.normal(size=(len(members), length)))
            book.record_weights(dict(zip(members, sizes[:, 0].tolist(), strict=True)))
        assert json.dumps(account(book), allow_nan=False)


def test_figures_outlast_a_restart_but_are_no_evidence_among_other_members():
    book = book_of(scaled(30))
    book.record_pulls({4: 1.5})
    same, changed = MemberBook([*book.state()], 1000), MemberBook(["node4", "new", "node1", "node2"], 1000)
    for later in (same, changed):
        later.restore(book.state())
    assert (named(account(same)), named(account(changed))) == ({"node4": ["long"]}, {})
    assert account(changed)["members"][0]["pull"] == 1.5


@pytest.mark.parametrize(("trains_until", "traits"), [(0, {}), (2, {"a": ["idle"]})])
def test_site_that_has_never_taken_a_step_is_no_suspect(trains_until, traits):
    book, random = MemberBook("abc", 100), np.random.default_rng(0)
    for step in range(20):
        trains = step < trains_until
        book.record_updates(range(3), random.normal(size=(3, 100)) * [[trains], [1], [1]], [10 * trains, 10, 10])
    assert (named(account(book)), book.abstains(0)) == (traits, not traits)


def test_member_that_stands_out_again_and_again_keeps_few_periods_and_the_longest():
    book, random = MemberBook("abc", 8), np.random.default_rng(0)
    for look in range(1000):
        assert book.is_due(step := GAP_MAX * look)
        is_long = look % 60 < 12 or 660 <= look < 720
        book.record_updates(range(3), random.normal(size=(3, 8)) * [[30 if is_long else 1], [1], [1]])
    periods = book.state()["a"].periods["long"]
    assert 5 <= len(periods) <= 6
    assert any(first < 68_000 and period.last_step > 72_000 for first, period in periods.items())
    assert max(periods) > 0.9 * step


def test_sample_that_misses_most_changing_weights_names_nobody():
    book, updates = MemberBook("abcde", 10**7), np.zeros((5, 4096))
    updates[1:, :8] = [[1], [1], [1], [100]]
    for _ in range(20):
        book.record_updates(range(5), updates)
    assert not named(account(book))


def test_one_late_examination_does_not_count_as_many():
    book = MemberBook("abc", 1)
    book.is_due(4000)
    book.record_updates(range(3), np.array([[0.0], [1], [1]]))
    assert not named(account(book))
