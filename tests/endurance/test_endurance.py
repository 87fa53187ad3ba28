"""A sample of `scripts/soak endurance`, and the parts that decide what its long runs show."""

from collections import Counter

import pytest

from tests.endurance.accidents import HONEST, KINDS, WITNESS, draw
from tests.endurance.growth import Sample, by_quarters, growth
from tests.endurance.report import endure
from tests.machines import require_linux

pytestmark = pytest.mark.nightly

ROUNDS = 20_000


@pytest.mark.parametrize("seed", range(5))
def test_each_accident_strikes_ten_times_and_no_length_ends_the_run_early(seed):
    length, accidents = draw(seed, ROUNDS, 10)
    assert Counter(one.kind for one in accidents) == dict.fromkeys(KINDS, 10)
    assert {one.node for one in accidents if one.kind not in ("length", "not finite")} <= set(HONEST) - {WITNESS}
    free_at = 0
    for one in accidents:
        assert free_at < one.at < length - 1000
        free_at = one.at + (one.rounds if one.kind == "absence" else 0)
        length = one.rounds if one.kind == "length" else length
    assert length == ROUNDS


def samples(memory=0.0, files=0.0, home=0.0, cpu=0.0):
    """A node whose figures grow by so much in each round."""
    return [
        Sample(
            "a", 1, at, at / 10, 500 + memory * at, 26 + int(files * at), 10, 2 + home * at, 0, at * (0.03 + cpu * at)
        )
        for at in range(0, ROUNDS, 100)
    ]


@pytest.mark.parametrize(
    ("leak", "figures"),
    [
        ({}, []),
        ({"memory": 2 / 1024}, ["memory MiB"]),
        ({"files": 1 / 1000}, ["files"]),
        ({"home": 100 / 2**20}, ["home MiB"]),
        ({"cpu": 1e-6}, ["CPU ms"]),
    ],
)
def test_slow_leak_is_named(leak, figures):
    found = growth("a", by_quarters(samples(**leak), ROUNDS), forked=False)
    assert [line.removeprefix("a: ").partition(" grew")[0] for line in found] == figures


def test_run_without_late_samples_has_not_levelled_off():
    assert "a: too few samples of files" in growth("a", by_quarters(samples()[:100], ROUNDS), forked=False)


def test_attacked_network_survives_each_accident(tmp_path):
    require_linux()
    report = endure(tmp_path, "consensus", rounds=600, seed=1, each=1, stall_s=180)
    assert report.failures == []  # so short a run has not levelled off
    assert [len(report.accidents[kind]) for kind in KINDS] == [1] * len(KINDS)
    assert report.exits[WITNESS] == [0]
    assert all(result["accuracy"] > 0.7 for result in report.results.values())
