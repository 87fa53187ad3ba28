"""The quick part of the search, on real nodes, and how its findings are counted."""

import json

import pytest
from typer.testing import CliRunner

from benchmarks.diagnosis.command import app
from benchmarks.diagnosis.counts import Trial
from benchmarks.diagnosis.networks import draw_network
from benchmarks.diagnosis.runs import SiteOutcome

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("code", "tellers", "expected"),
    [("account.stands-out", "bc", {0}), ("account.stands-out", "ab", set()), ("run.no-link-yet", "bc", set())],
)
def test_site_is_named_only_if_most_peers_name_it_for_more_than_a_delay(code, tellers, expected):
    sites = [SiteOutcome(name, 50, False, [(code, "a: abc")] * (name in tellers)) for name in "abc"]
    assert Trial(draw_network(0), sites, sites).named == expected


@pytest.mark.nightly
def test_peers_name_harmful_faults_and_leave_sound_networks_alone():
    done = CliRunner().invoke(app, ["diagnosis", "--networks", "12", "--seed", "0", "--json"], catch_exceptions=False)
    *_, faulty, sound = map(json.loads, done.stdout.splitlines())
    assert faulty["named"] >= faulty["harmful"] - 1 >= 2, done.stdout
    assert (sound["networks"], sound["data_warning"], sound["failed"]) == (6, 0, 0), done.stdout
