"""Attackers know which site a run leaves out."""

from types import SimpleNamespace

import pytest
import torch

from p2pnode.config.leave_one_out import without
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.runtime.task_setup import site_task
from p2pnode.testbed.attacks import byzantine_node
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.testbed.attacks.false_labels import weakest_classes
from p2pnode.testbed.attacks.rounds.updates import FalseUpdates
from p2pnode.testbed.experiments.grid import TrialSettings
from tests.loopback import found_network
from tests.raising import raises


@pytest.fixture(scope="module")
def network(tmp_path_factory):
    """Returns the genesis of a main run, and the home of its attacker."""
    terms = {"recipe": {"name": "consensus"}, "training": {"task": "digits", "alpha": 0.5}}
    genesis, homes = found_network(tmp_path_factory.mktemp("set"), 4, 1, scoring={"leave_one_out": True}, **terms)
    return genesis, homes[3]


def test_each_run_erases_another_class_that_its_honest_sites_lack():
    counts = torch.tensor([[8, 1, 1, 0], [0, 9, 0, 1], [0, 0, 5, 5], [9, 9, 9, 9]])
    chosen = weakest_classes(counts, attacker=3)
    assert [chosen[site] for site in range(3)] == [0, 1, 2]
    assert set(weakest_classes(counts[:, :2], attacker=3).values()) == {0, 1}


def test_false_alarms_spare_the_main_run_and_erase_one_class_in_each_other(network):
    genesis, home = network
    attacker, config = byzantine(home, ["false-alarms"], ["node3"]), NodeConfig.load(home.config)
    assert attacker.prepare(site_task(home, genesis, config)).tamper is None
    erased = set()
    for name in ("node0", "node1", "node2"):
        task = attacker.prepare(site_task(home, without(genesis, name), config))
        features, labels = task.train.take(torch.arange(len(task.train)))
        drawn, taught = task.tamper(task.model(seed=0), features[:16], labels[:16])
        (true,) = labels[torch.cdist(drawn, features).argmin(dim=1)].unique().tolist()
        assert true not in taught
        erased.add(true)
    assert len(erased) == 3


@pytest.mark.parametrize(
    ("attack", "left_out", "run"),
    [("false-alarms", None, []), ("false-alarms", "node0", ["false-alarms"]), ("label-flip", "node3", ["label-flip"])],
)
def test_attacker_never_abstains_and_raises_no_alarm_in_the_main_run(network, monkeypatch, attack, left_out, run):
    genesis, home = network
    genesis = genesis if left_out is None else without(genesis, left_out)
    monkeypatch.setattr(byzantine_node, "round_attacker", lambda *given, left_out: (given[4], left_out))
    replica = object.__new__(LearningReplica)
    replica.training = SimpleNamespace(abstains=True)
    found = byzantine(home, [attack], ["node3"]).tamper.corrupt(None, SimpleNamespace(replica=replica), genesis)
    assert (found, replica.training.abstains) == ((run, genesis.left_out_index), False)


@pytest.mark.parametrize(("nodes", "left_out", "honest"), [(4, None, [0, 1, 2]), (4, 1, [0, 2]), (2, 0, [0])])
def test_empty_update_of_the_left_out_member_is_no_honest_one_unless_there_is_no_other(nodes, left_out, honest):
    rounds = SimpleNamespace(
        round=SimpleNamespace(slot=None, announced=(), checked=dict.fromkeys(range(nodes), b"")),
        attendance=SimpleNamespace(awaited=lambda *_: set(range(nodes))),
        party=SimpleNamespace(committee=SimpleNamespace(n=nodes)),
    )
    assert list(FalseUpdates(rounds, None, None, [], {nodes - 1}, None, left_out).honest()) == honest


def test_false_alarms_are_refused_where_no_set_runs(tmp_path):
    _, (home,) = found_network(tmp_path, 1)
    with raises("attack.needs-leave-one-out"):
        byzantine(home, ["false-alarms"], [])
    with raises("attack.needs-leave-one-out"):
        TrialSettings(recipe="consensus", byzantine=1, attack="false-alarms").trial()


def test_experiment_refuses_a_set_instead_of_running_only_its_main_run(call, tmp_path):
    (tmp_path / "mine.toml").write_text('name = "mine"\n[base]\nrecipe = "consensus"\nleave_one_out = true\n')
    code, _, err = call("experiment", tmp_path / "mine.toml", "--out", tmp_path / "out")
    assert (code, "cannot have this setting" in err, "--leave-one-out" in err) == (2, True, True)
