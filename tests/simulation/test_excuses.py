"""A run may break only the guarantees that its change gave up, and `simulate` counts the runs that do."""

import json

import pytest
from typer.testing import CliRunner

from p2pnode.cli import app
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.change_invariants import ChangeChecker
from p2pnode.testbed.simulation.rounds.changes import ChangingNetwork
from p2pnode.testbed.simulation.sweep import Sweep

SWEEP = Sweep(4, 1, 1, "consensus", (("silent",),), ("random",), 2, changes=("replace",))

STALL = Violation("liveness", "a member did not finish")


def simulate(*arguments):
    result = CliRunner().invoke(app, ["simulate", "--recipe", "consensus", "--schedule", "random", *arguments])
    assert result.exit_code == 0, result.output
    return result.stdout


def excused_run():
    """Returns a run in which a silent member is one of too few that keep their keys, and the handover stalls."""
    for seed in range(8, 200):
        network = ChangingNetwork(SWEEP.scenario(seed), seed)
        network.run()
        if network.unpromised is not None:
            return network
    raise AssertionError("no run is excused")


@pytest.mark.long
def test_simulate_reports_excused_runs_only_if_there_are_some():
    run = "--attack", "silent", "--colluders", "adjacent", "--parameters", "0", "--seeds", "1"
    excused = *run, "--change", "replace", "--first-seed", str(excused_run().seed)
    result = json.loads(simulate(*excused, "--json"))
    assert (result["violations"], result["excused"]) == (0, 1)
    text = simulate(*excused, "--show")
    assert "In 1 of 1 runs, a guarantee failed that the change had given up" in text
    assert "every guarantee held" not in text
    assert "excused" not in json.loads(simulate(*run, "--change", "rate", "--json"))


def test_too_few_members_excuse_only_a_stall_of_the_handover():
    network = excused_run()
    change, member = network.decision.change, network.scenario.honest[0]
    checker = ChangeChecker(network.scenario, network.proposal)
    checker.change = change
    checker.reached(member, change.step - 1)
    assert checker.is_promised(STALL, in_next_network=False, handed_over=False)
    checker.reached(member, change.step)
    assert not checker.is_promised(STALL, in_next_network=False, handed_over=False)
    assert checker.is_promised(Violation("one model", "two states"), in_next_network=False, handed_over=False)
    assert checker.is_promised(STALL, in_next_network=True, handed_over=True)


@pytest.mark.long
def test_excused_run_fails_if_an_honest_member_never_decides(monkeypatch):
    excused = excused_run()
    member = min(excused._staying & set(excused.scenario.honest))
    decided = ChangeChecker.decided
    monkeypatch.setattr(ChangeChecker, "decided", lambda one, me, change: me == member or decided(one, me, change))
    with pytest.raises(Violation, match=rf"\[{member}\] never decide the change"):
        ChangingNetwork(SWEEP.scenario(excused.seed), excused.seed).run()
