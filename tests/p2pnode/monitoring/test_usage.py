"""A site learns how its peers use it, whatever f of them report."""

import asyncio
from itertools import product

import numpy as np
import pytest
import uvloop

from p2pnode.aggregation import aggregate
from p2pnode.aggregation.influence import weights
from p2pnode.monitoring.situation.state import PeerState, RunState
from p2pnode.monitoring.usage import WINDOW_STEPS, UsageBook
from p2pnode.monitoring.usage_message import Usage
from p2pnode.monitoring.usage_reports import UsageReporter
from p2pnode.node.runtime.lost_steps import WorkRecord
from tests.loopback import LogBook, found_network, until
from tests.running_nodes import make, run_all

HONEST = {None: Usage(50, 40, 9, 900), "shut out": Usage(50, 2, 0, 0), "trimmed away": Usage(50, 40, 9, 150)}
LIES = (
    Usage(0, 0, 0, 0),
    Usage(1, 1, 1, 0),
    Usage(2**60, 0, 0, 0),
    Usage(9, 9, 9, 1000),
    Usage(9, 9, 9, 0),
    Usage(1, 9, 9, 0),
)


@pytest.mark.parametrize("problem", HONEST)
@pytest.mark.parametrize(("n", "f"), [(4, 1), (5, 1), (7, 2)])
def test_liars_neither_cause_nor_hide_a_warning(n, f, problem):
    for lies in product(LIES, repeat=f):
        book = UsageBook(0, n, f)
        for peer, report in enumerate([*lies, *[HONEST[problem]] * (n - 1 - f)], start=1):
            book.receive(peer, report)
            assert book.summary()["problem"] in (None, problem)
        assert (book.summary()["problem"], book.summary()["counted"]) == (problem, HONEST[problem].counted / 50)


@pytest.mark.parametrize(
    ("taken", "steps", "counted", "problem"),
    [
        ([*range(5), *range(55, 60)], 60, 10, None),  # it crashed, and came back
        ([*range(300), 599], WINDOW_STEPS, 0, None),  # the reports cover only its absence
        ([*range(5), *range(30, 60)], 60, 5, "shut out"),  # too late since its return
        (range(0, 60, 6), 60, 2, "shut out"),  # it is slow
        ([0, 59], 60, 0, "shut out"),  # the peers never used it
        (range(50, 60), 60, 10, "shut out"),  # it started late
    ],
)
def test_absence_shuts_no_site_out(tmp_path, taken, steps, counted, problem):
    book, work = UsageBook(0, 2, 0), WorkRecord(tmp_path / "work", b"a", 0)
    book.absence = work.absence
    for step in taken:
        work.complete(step)
    book.receive(1, Usage(steps, counted, 0, 0))
    assert (book.summary()["problem"], book.summary()["counted"]) == (problem, round(counted / steps, 3))


@pytest.mark.parametrize(("first", "is_slow"), [(Usage(1, 0, 0, 0), True), (Usage(50, 0, 0, 0), False)])
def test_site_is_advised_patience_only_if_it_had_a_link(first, is_slow):
    book = UsageBook(0, 2, 0)
    book.receive(1, first)
    book.receive(1, Usage(60, 5, 0, 0))
    warning = book.summary()["warning"]
    assert ("--patience" in warning, "start all sites" in warning) == (is_slow, not is_slow)


def knows_nothing(_):
    return PeerState("b"), RunState.TRAINING


@pytest.mark.parametrize(("linked_from", "is_slow"), [(0, True), (18, False)])
def test_peers_are_advised_patience_only_if_the_site_had_a_link(linked_from, is_slow):
    book, log = UsageBook(0, 2, 0), LogBook()
    reporter = UsageReporter(book, "ab", lambda *_: None, log, lambda _: book.recorded > linked_from, knows_nothing)
    for step in range(20):
        book.record({})
        reporter.update(0.0, final=step == 19)
    (warning,) = log.of("peer rarely counts")
    assert ("--patience" in warning["reason"]) is is_slow


@pytest.mark.parametrize(("seconds", "final", "warned"), [(100, False, 0), (100, True, 1), (400, False, 1)])
def test_low_weight_is_logged_once_it_has_lasted_or_at_the_end(seconds, final, warned):
    book, log = UsageBook(0, 2, 0), LogBook()
    reporter = UsageReporter(book, "ab", lambda *_: None, log, lambda _: True, knows_nothing)
    book.receive(1, HONEST["trimmed away"])
    for now in (0, seconds):
        book.record({1: 1.0})
        reporter.update(now, final=final and now == seconds)
    assert len(log.of("this site is trimmed away")) == warned


@pytest.mark.parametrize(("has_rounds", "f"), [(True, 1), (False, 0)])
def test_trimmed_site_is_advised_neither_what_it_has_nor_a_lower_f(has_rounds, f):
    book = UsageBook(0, 4, f)
    book.has_rounds = has_rounds
    for peer in book.peers:
        book.receive(peer, HONEST["trimmed away"])
    warning = book.summary()["warning"]
    assert ("consensus" in warning, "lower --f" in warning) == (not has_rounds, False)


def test_report_covers_the_latest_steps_in_which_the_peer_could_count():
    book = UsageBook(0, 3, 0)
    book.record({1: 1.0, 2: 0.5})
    for _ in range(WINDOW_STEPS):
        book.record({}, eligible=(0, 1))
    assert [book.report_for(peer) for peer in (1, 2)] == [Usage(WINDOW_STEPS, 0, 0, 0), Usage(1, 1, 1, 500)]


@pytest.mark.parametrize("q", [4, 5, 9])
def test_weight_notices_that_the_rule_cuts_what_one_site_knows(q):
    rows = np.random.default_rng(q).standard_normal((q, 2000))
    rows[0, :100] += 30
    assert weights(rows, rows.mean(axis=0))[0] == pytest.approx(1, abs=0.05)
    trimmed = weights(rows, aggregate("trimmed-mean", rows, f=1))
    assert trimmed[0] < 0.2 < 0.7 < trimmed[1:].min()


@pytest.mark.long
def test_late_site_and_its_peers_warn_that_it_did_not_count(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=10, shutdown_grace_s=60.0)
    *early, late = map(make, homes)

    async def work():
        first = asyncio.create_task(run_all(*early))
        await until(lambda: all(node.core.done for node in early), "the others' results")
        return await late.run(), await first

    result, others = uvloop.run(work())
    assert (result.used_by_peers["counted"], result.used_by_peers["problem"]) == (0, "shut out")
    assert "usage.shut-out" in [one.code for one in result.findings]
    assert "Remedy: start all sites" in late._log.of("this site is shut out")[0]["reason"]
    assert "It mostly had no link" in early[0]._log.of("peer rarely counts")[0]["reason"]
    assert [other.used_by_peers["counted"] for other in others] == [1] * 4
    assert [one["peer"] for one in early[0]._log.of("peer rarely counts")] == ["node4"]
