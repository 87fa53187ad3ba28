"""A testnet follows its nodes through a set, starts scripts for each run, and waits little for Byzantine members."""

import json
import signal
import time

import pytest

from p2pnode.cli.rendering import testnet as testnet_view
from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import without
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.loop import environment
from p2pnode.outputs.summary import SummaryJson
from p2pnode.storage.homes.run_changes import keep_inputs, take_up
from p2pnode.storage.homes.run_sets import enter_due_run, enter_run
from p2pnode.testbed.testnet import testnet
from p2pnode.testbed.testnet.sets.supervisor import SHORT_WAIT_S, SetSupervisor, attacker_in_later_runs, set_of
from p2pnode.testbed.testnet.supervision import describe_run
from tests.old_homes import leave_files
from tests.outputs import mismatches
from tests.quotations import assert_quoted

pytestmark = pytest.mark.long


NAMES = ["node0", "node1", "node2", "node3"]

KILL_IN_THIRD_RUN = 'recover_s = 100.0\n[[perturbation]]\nkind = "kill"\nnodes = ["node1"]\nat_step = 11\nfor_s = 0.0\n'


def without_processes(out, script=()):
    """Returns a testnet whose nodes are in the main run, and the list that collects its orders to start one."""
    training = {"task": "digits", "steps": 5, "local_batch": 4, "momentum": 0.9, "lr": 0.1}
    values = {"f": 1, "leave_one_out": True, "recipe": {"name": "consensus"}, "training": training}
    plan = testnet.TestnetConfig(out / "net", values, 4, 1, ("silent",), None, 60.0, script=script)
    net, orders = testnet.Testnet(plan, time.time(), lambda nodes: None), []
    net._create()
    net._set, net._order, net._may_restart = SetSupervisor(net.nodes, net.genesis, 60.0), orders.append, lambda _: True
    for node in net.nodes:
        take_up(node.home, net.genesis)
        keep_inputs(node.home, net.genesis)
    return net, orders


def finish(node, **more):
    result = {"name": node.name, "accuracy": 0.5, "certified": True, "aggregated": {}, "failure": None}
    node.home.result.write_text(json.dumps(result | more))
    node.read_result()


def test_node_is_over_only_after_its_last_run(tmp_path):
    net, _ = without_processes(tmp_path)
    node, seen = net.nodes[0], []
    for _ in range(5):
        net._set.follow()
        assert node.result is None
        finish(node)
        seen.append((describe_run([node]), node.over))
        enter_due_run(node.home)
    later = [(f"run {place} of 5, without {name}", place == 5) for place, name in enumerate(NAMES, 2)]
    assert seen == [("run 1 of 5", False), *later]


def test_summary_names_the_preferred_model_of_each_site_that_has_one(tmp_path):
    net, _ = without_processes(tmp_path)
    finish(net.nodes[0], preferred={"without": "node3"})
    finish(net.nodes[1])
    assert net._set.sum_up(net._set.results())["preferred"] == {"node0": {"without": "node3"}}


def test_attack_on_alarms_is_counted_in_the_runs_without_another_site():
    def run(*counts):
        return {f"node{at}": {"steps": 5, "aggregated": {"node3": count}} for at, count in enumerate(counts)}

    results = {None: run(5, 5), "node0": run(4, 3), "node1": run(2, 2), "node2": {}, "node3": run(5, 5)}
    row = attacker_in_later_runs("node3", results)
    assert (row["aggregated"], row["exchanges"], row["excluded"]) == (6, 10, None)


def test_script_starts_once_for_each_run_and_the_last_one_ends_it(tmp_path):
    net, orders = without_processes(tmp_path, script=("train",))
    net._start(node := net.nodes[0])
    for _ in range(5):
        assert node.exit is None
        finish(node)
        net._ended(node, 0)
    assert [order["variables"][environment.LEFT_OUT] for order in orders] == ["", *NAMES]
    assert node.exit == 0


@pytest.mark.parametrize(
    ("result", "code", "goes_on"),
    [(None, 0, False), (None, 1, False), ({}, 1, False), ({"failure": "most steps were discarded"}, 1, True)],
)
def test_script_that_fails_by_itself_is_not_started_again(tmp_path, result, code, goes_on):
    net, orders = without_processes(tmp_path, script=("train",))
    if result is not None:
        finish(net.nodes[0], **result)
    net._ended(net.nodes[0], code)
    assert (len(orders), net.nodes[0].exit) == ((1, None) if goes_on else (0, code))


@pytest.mark.parametrize("polled", [False, True])
def test_script_that_followed_its_peers_starts_again_whenever_the_testnet_looked(tmp_path, polled):
    net, orders = without_processes(tmp_path, script=("train",))
    leave_files((node := net.nodes[0]).home, net.genesis, step=2)
    node.home.result.unlink(missing_ok=True)
    enter_run(node.home, without(net.genesis, "node1"))
    if polled:
        net._set.follow()
    net._ended(node, 1)
    assert ([order["variables"][environment.LEFT_OUT] for order in orders], node.exit) == (["node1"], None)


def test_honest_nodes_stay_for_each_other_but_not_for_a_crashed_attacker(tmp_path):
    net, orders = without_processes(tmp_path)

    def stopped_after(seconds):
        net._set.follow()
        for node in net.nodes:
            node.heard_at = time.monotonic() + seconds
        return [node.name for node in net._set.follow()]

    assert NodeConfig.load(net.nodes[0].home.config).start_wait_s == 30
    net._ended(net.nodes[3], 1)
    for node in net.honest[:2]:
        finish(node)
    assert stopped_after(1000) == []
    finish(net.honest[2])
    for node in net.nodes:
        node.heard_at = 0.0
    assert stopped_after(SHORT_WAIT_S + 1) == NAMES[:3]
    net._ended(net.nodes[0], -signal.SIGTERM)
    assert ([order["name"] for order in orders], net.nodes[0].left_out, net.nodes[0].exit) == (["node0"], "node0", None)
    assert NodeConfig.load(net.nodes[0].home.config).start_wait_s == SHORT_WAIT_S


def test_run_that_an_honest_node_lacks_makes_the_set_incomplete(tmp_path):
    net, _ = without_processes(tmp_path)
    for node in net.honest:
        for _ in range(4 if node.name == "node1" else 5):
            finish(node)
            enter_due_run(node.home)
    net._set.return_to_main()
    results = net._set.results()
    found = net._set.sum_up(results)
    assert (found["complete"], found["certified"]) == (False, False)
    assert [run["finished"] for run in found["runs"]] == [3, 3, 3, 3, 2]
    assert net._failures_of_set(results, 1) == ["the run without node3: node1 did not finish it"]
    assert [Genesis.load(node.home.genesis).left_out for node in net.nodes] == [None] * 4


@pytest.mark.nightly
def test_set_under_attack_survives_a_kill_and_reports_its_alarms(call, warm, tmp_path):
    (tmp_path / "faults.toml").write_text(KILL_IN_THIRD_RUN)
    options = ["--nodes", 4, "--steps", 5, "--local-steps", 2, "--evaluations", 1, "--patience", 60, "--stall", 240]
    options += ["--attack", "backdoor-blend", "--perturb", tmp_path / "faults.toml", "--out", tmp_path / "net"]
    code, out, err = call("testnet", "--leave-one-out", "--json", *options)
    assert code == 0, err
    summary = json.loads(out)
    assert mismatches(summary, SummaryJson) == []
    found = summary["leave_one_out"]
    assert (found["complete"], found["certified"]) == (True, True)
    assert [run["left_out"] for run in found["runs"]] == [None, *NAMES]
    assert all(run["aggregated"]["node3"] for run in found["runs"][:-1])
    assert found["runs"][0]["accuracy_min"] == summary["accuracy_min"]
    assert found["alarms"]["success_without_alarm"] <= found["alarms"]["success"] == summary["backdoor_success"]
    assert summary["perturbations"][0]["outcome"]["missing"] == []
    assert set_of(testnet.Home(tmp_path / "net" / "node0")).main.present
    shown = testnet_view.closing(summary, tmp_path).plain
    assert f"{found['alarms']['success_without_alarm']:.1%} without an alarm" in shown
    assert "leave one out complete and certified" in shown
    assert_quoted("docs/protect/leave-one-out.md", "backdoor  ", shown, "; they name.*")
