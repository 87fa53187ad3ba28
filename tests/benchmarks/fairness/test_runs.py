"""Under `trimmed`, a site that keeps the pace counts, whatever the attackers withhold."""

import pytest

from benchmarks.fairness.runs import outcome_of
from benchmarks.fairness.schedules import Schedule, Site, Withholding
from benchmarks.fairness.search import FAIR_SHARE, climb
from p2pnode.node.steps import delivery
from p2pnode.node.steps.delivery import Delivery
from p2pnode.protocols.steps import attendance
from p2pnode.protocols.steps.progress import Progress

SHUT_OUT = Withholding(attackers=(4,), peers=(0,), kinds=("Certificate",))


def beside_three(site, *rules, steps=12, recipe="trimmed"):
    return outcome_of(Schedule(recipe, (site, *[Site(1.0)] * 3), 1, steps, rules))


@pytest.mark.parametrize(
    ("site", "rules", "least"),
    [(Site(1.5), [SHUT_OUT], 1), (Site(1.3, pauses_in=2, pause=4), [], 0.7)],
    ids=["attacked", "paused"],
)
def test_site_counts_only_because_it_learns_that_its_peers_have_gone_on(monkeypatch, site, rules, least):
    assert beside_three(site, *rules).counted[0] >= least
    monkeypatch.setattr(Progress, "is_overtaken_by", lambda *_: False)
    assert beside_three(site, *rules).counted[0] < 0.5


def test_run_ends_although_an_attacker_that_is_cut_off_would_ask_for_ever():
    rules = (Withholding((4,), (0, 1, 2, 3), since=1),)
    schedule = Schedule("trimmed", (Site(1.0),) * 4, 1, 4, rules, "reliable", 60.0, transfer=4.0, codec="int8")
    assert min(outcome_of(schedule).counted) > 0.5


def test_site_that_still_uploads_does_not_end_the_wait_for_itself():
    assert beside_three(Site(1.0, upload=0.4), steps=5).counted[0] == 1


def test_site_with_a_slow_download_waits_for_the_last_vector_although_its_peers_have_it():
    sites = Site(1.0, download=0.25), Site(1.4), Site(1.0), Site(1.0)
    assert outcome_of(Schedule("trimmed", sites, 1, 5)).counted == (1, 1, 1, 1)


@pytest.mark.long
def test_site_that_restarts_on_a_busy_link_counts_again_only_because_it_asks_no_holders(monkeypatch):
    schedule = Schedule(
        "trimmed", (Site(1.0, pauses_in=3, pause=3, restarts=True), *[Site(1.0)] * 3), 1, 20, transfer=4
    )
    assert outcome_of(schedule).counted[0] > 0.75
    monkeypatch.setattr(Delivery, "_is_downloading", lambda *_: False)
    assert outcome_of(schedule).counted[0] < 0.5


@pytest.mark.long
def test_restarted_site_outwaits_transfers_that_take_a_thousand_of_its_first_deadlines(monkeypatch):
    sites = Site(1.0), Site(1.0, pauses_in=3, pause=0.6, restarts=True), *[Site(1.0, upload=0.5)] * 2
    schedule = Schedule("trimmed", sites, 1, 14, unit_s=60.0, transfer=4)
    assert outcome_of(schedule).counted[1] > 0.75
    monkeypatch.setattr(delivery, "_DEFERRALS_PER_DEADLINE", 1000)
    assert outcome_of(schedule).counted[1] < 0.5


@pytest.mark.long
def test_nobody_keeps_waiting_for_a_site_that_cannot_count(monkeypatch):
    assert beside_three(Site(2.2), steps=64).step < 1.25
    monkeypatch.setattr(attendance, "TRIAL_STEPS", 1000)
    assert beside_three(Site(2.2), steps=24).step > 1.4


@pytest.mark.long
def test_withheld_certificate_leaves_nobody_out_of_consensus():
    assert beside_three(Site(1.5), SHUT_OUT, steps=6, recipe="consensus").counted == (1, 1, 1, 1)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [4, 5])
def test_search_finds_no_unfair_schedule_and_none_that_doubles_the_steps(seed):
    assert [one for one in climb(seed, "trimmed", 5) if one.counted < FAIR_SHARE or one.slowdown > 2] == []
