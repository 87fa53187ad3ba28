"""A soak runs every seed, compares it to an undisturbed network, and reports each broken guarantee."""

import json
import os
import sys

import pytest
from typer.testing import CliRunner

from p2pnode.testbed.testnet import soak
from p2pnode.testbed.testnet.provider import TestnetFailed
from p2pnode.testbed.testnet.soak import Memory, Network, SoakReport
from tests.raising import raises


def summary(accuracy=0.95, failures=(), byzantine=0, evidence=(), finished=True, attack="equivocate", **seconds):
    return {
        "accuracy_min": accuracy,
        "failures": list(failures),
        "byzantine": byzantine,
        "evidence": list(evidence),
        "steps": 400,
        "steps_per_second": 2.0,
        "attack": attack,
        "recipe": "trimmed",
        "engine": "netns",
        "honest": [{"name": "node0", "accuracy": accuracy if finished else None}],
        "perturbations": [
            {"kind": kind, "outcome": None if times is None else {"seconds": times}} for kind, times in seconds.items()
        ],
    }


def test_times_are_summed_up_by_kind_without_nodes_that_never_resumed():
    report = SoakReport("netns", 0.96)
    report.add(1, summary(kill=1.0, pause=2.0), ())
    report.add(2, summary(kill=4.0, slow=None), ())
    report.add(3, {**summary(), "perturbations": [{"kind": "slow", "outcome": {"seconds": None}}]}, ())
    assert report.by_kind() == {
        "kill": {"count": 2, "median_s": 2.5, "most_s": 4.0},
        "pause": {"count": 1, "median_s": 2.0, "most_s": 2.0},
        "all": {"count": 3, "median_s": 2.0, "most_s": 4.0},
    }
    assert report.failures == []
    assert report.table().title == "3 networks on netns; worst accuracy 0.9500, without faults 0.9600"


@pytest.mark.parametrize(
    ("broken", "growth", "failure"),
    [
        ({"failures": ["node0 is accused, and was honest"]}, [], "node0 is accused, and was honest"),
        ({"accuracy": 0.90}, [], "a node learned to 0.9000 only; without faults to 0.9600"),
        ({"finished": False}, [], "node0 did not finish"),
        ({"byzantine": 1}, [], "no node has evidence against the Byzantine node"),
        ({}, ["node0 took 260 MiB"], "node0 took 260 MiB"),
    ],
)
def test_broken_guarantee_is_reported_with_its_seed(broken, growth, failure):
    report = SoakReport("processes", 0.96)
    report.add(7, summary(**broken), growth)
    assert report.failures == [f"seed 7: {failure}"]


def test_only_an_equivocator_must_leave_evidence():
    report = SoakReport("processes", 0.96)
    report.add(1, summary(byzantine=1, attack="alie"), ())
    report.add(2, summary(byzantine=1, attack="alie,equivocate=9"), ())
    assert report.failures == ["seed 2: no node has evidence against the Byzantine node"]


@pytest.mark.parametrize(
    ("files", "failures"),
    [
        (["aa", "aa"], []),
        (["aa", None], ["seed 7: node1 has no certified model"]),
        (["aa", "bb"], ["seed 7: the files of the certified model differ: node0 aa, node1 bb"]),
    ],
)
def test_consensus_must_end_with_one_certified_file(files, failures):
    honest = [{"name": f"node{i}", "accuracy": 0.95, "model_file": file} for i, file in enumerate(files)]
    report = SoakReport("netns", 0.96)
    report.add(7, summary() | {"recipe": "consensus", "honest": honest}, ())
    assert report.failures == failures
    assert report.models == ({} if failures else {7: "aa"})


def test_memory_growth_compares_the_first_and_last_quarter():
    memory = Memory()
    for second in range(40):
        memory.note("grows", second, 100 + second)
        memory.note("grows", second + 0.5, 10)  # only the largest sample of a second counts
        memory.note("stays", second, 100 + second % 20)
    assert memory.failures() == ["grows took 139 MiB at the end, after 109 MiB at the start"]


def test_memory_is_read_of_running_processes_only():
    assert 1 < soak._resident_mib(os.getpid()) < 10_000
    assert soak._resident_mib(2**22 + os.getpid()) is None


def test_memory_is_sampled_by_the_process_ids_in_the_homes(tmp_path):
    for name, pid in (("node0", f"{os.getpid()}\n"), ("node1", "")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "pid").write_text(pid)
    (tmp_path / "node2").mkdir()
    memory = Memory()
    memory.sample(tmp_path)
    assert list(memory._samples) == ["node0"]


def run_as_testnet(monkeypatch, tmp_path, code):
    monkeypatch.setattr(soak, "TESTNET", (sys.executable, "-S", "-c", f"import json, sys; {code}"))
    lines = []
    return Network(tmp_path, 3, ("--relay",)).run(lines.append), lines


def test_summary_of_a_testnet_counts_even_if_it_found_failures(monkeypatch, tmp_path):
    words, lines = run_as_testnet(monkeypatch, tmp_path, "print(json.dumps(sys.argv[1:])); sys.exit('broken')")
    assert words == ["--out", str(tmp_path), "--seed", "3", "--json", "--relay"]
    assert lines == ["broken"]


def test_testnet_without_a_summary_has_failed_or_refused(monkeypatch, tmp_path):
    with raises("soak.no-summary", TestnetFailed, match=r"^it stalled$"):
        run_as_testnet(monkeypatch, tmp_path, "sys.exit('a note\\nit stalled')")
    with raises("soak.options-refused"):
        run_as_testnet(monkeypatch, tmp_path, "sys.exit(2)")


@pytest.fixture
def runs(monkeypatch):
    """The networks that ran. That of seed 5 stalls."""
    networks = []

    def run(network, report, watch=None):
        networks.append(network)
        if network.seed == 5:
            raise TestnetFailed("it stalled")
        return summary(kill=1.0)

    monkeypatch.setattr(Network, "run", run)
    monkeypatch.setattr(soak.netns, "available", lambda: True)
    return networks


@pytest.mark.parametrize("namespaces", [True, False])
def test_each_seed_is_a_network_of_its_own_and_a_failed_one_stops_no_other(runs, monkeypatch, namespaces):
    monkeypatch.setattr(soak.netns, "available", lambda: namespaces)
    done = CliRunner().invoke(soak.app, ["--perturbations", "3", "--seed", "4", "--json"])
    assert [(run.seed, run.out.name) for run in runs] == [(4, "undisturbed"), (4, "seed4"), (5, "seed5"), (6, "seed6")]
    assert {run.options[0] for run in runs} == {"--engine=netns" if namespaces else "--engine=processes"}
    assert ["--byzantine=1" in run.options for run in runs] == [False, False, True, False]
    assert [run.options[-2:] == ("--perturb", "random") for run in runs] == [False, True, True, True]
    printed = json.loads(done.stdout)
    assert printed["accuracy"] == {"4": 0.95, "6": 0.95}
    assert printed["kinds"]["kill"]["count"] == 2
    assert (done.exit_code, printed["failures"]) == (1, ["seed 5: it stalled"])


def test_long_network_gets_its_length_from_the_minutes_and_the_testnets_options_last(runs):
    given = ("--relay", "--attack", "alie", "--f", "2")
    assert CliRunner().invoke(soak.app, [*given[:3], "--minutes", "20", *given[3:]]).exit_code == 0
    assert [run.options[-len(given) - 1 :] for run in runs[:2]] == [("--steps=60", *given), ("--steps=120", *given)]
    assert runs[2].options[-len(given) - 3 :] == ("--steps=2400", *given, "--perturb", "random=200")
    assert f"--attack={soak.ATTACK}" not in runs[2].options, "the testnet would run both attacks"


@pytest.mark.parametrize("option", ["--perturb=random", "--perturb-seed=1", "--steps=9"])
def test_option_that_the_soak_sets_is_refused(runs, option):
    done = CliRunner().invoke(soak.app, [option])
    assert (done.exit_code, runs) == (2, [])
    assert done.stderr.startswith(f"{option.partition('=')[0]}: ")
