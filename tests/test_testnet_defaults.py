"""A default never makes an accepted testnet fail, and a value that the user has chosen is never changed."""

import resource
import time
from random import Random

import pytest

from p2pnode.cli.study import testnet as command
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.node.runtime.task_setup import require_trainable, site_task
from p2pnode.testbed.testnet import fork_server, testnet
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.raising import raises

pytestmark = pytest.mark.long


OWN = """
import torch, p2pnode
data = torch.linspace(0, 1, 2 * {0}).reshape(-1, 2), torch.arange({0}) % 2
task = p2pnode.task(lambda: torch.nn.Linear(2, 2), data, torch.nn.CrossEntropyLoss())
"""


class Planned(BaseException):
    pass


@pytest.fixture
def prepared(call, monkeypatch, tmp_path):
    """Takes the options of a testnet as far as the start of its nodes. Returns None if the options are refused."""

    def stop(plan, *_, **__):
        raise Planned(plan)

    def prepare(**options):
        words = [word for name, value in options.items() for word in ("--" + name.replace("_", "-"), value)]
        try:
            call("testnet", "--out", tmp_path / "net", *(word for word in words if word is not True))
        except Planned as planned:
            net = testnet.Testnet(planned.args[0], time.time(), len)
        else:
            return None
        net._create()
        if "split" in (order := net._task_to_load()):
            net._fit_batches(fork_server.count_samples(order))
        return net

    monkeypatch.setattr(command, "_run", stop)
    monkeypatch.setattr("os.fsync", lambda _: None)
    return prepare


def draw(random, folder):
    nodes = random.choice((random.randint(1, 12), random.randint(30, 50), random.randint(45, 70)))
    options = {"nodes": nodes, "byzantine": random.randint(0, (nodes - 1) // 6), "seed": random.randrange(100)}
    options["recipe"] = random.choice(("trimmed", "consensus", "consensus", "monna", "circles", "jungle-rb", "ce"))
    if random.random() < 0.3:
        samples = random.randint(1, 40) * nodes + random.randrange(nodes)
        (folder / f"own_{samples}.py").write_text(OWN.format(samples))
        options["task"] = f"{folder}/own_{samples}.py:task"
    some = {
        "alpha": random.choice((0.1, 1, 10)),
        "local_batch": random.choice((4, 32)),
        "steps": random.choice((3, 200)),
        "slices": random.choice((2, 64)),
        "local_steps": random.choice((2, 100)),
        "privacy": 8,
        "keep_best": True,
        "expel": True,
    }
    return options | {
        name: value for name, value in some.items() if random.random() < (0.5 if name == "alpha" else 0.15)
    }


@pytest.mark.usefixtures("modules_as_before")
@pytest.mark.parametrize("seed", range(12))
def test_every_node_of_a_drawn_testnet_can_train_with_the_chosen_values(prepared, tmp_path, seed):
    options = draw(Random(seed), tmp_path)

    def attempt(**more):
        try:
            return prepared(**more | options)
        except ConfigError:
            return None

    if (net := attempt()) is None:
        assert attempt(steps=200, local_batch=1) is None, f"a default is to blame: {options}"
        return
    training = net.genesis.training
    assert (training.steps, training.local_batch) == (
        options.get("steps", training.steps),
        options.get("local_batch", training.local_batch),
    )
    for me, node in enumerate(net.nodes):
        config = NodeConfig.load(node.home.config)
        task = require_trainable(net.genesis, config, site_task(node.home, net.genesis, config, me=me))
        is_fitted = len(task.rows) < training.local_batch and not training.pad_batch
        assert config.local_batch == (len(task.rows) if is_fitted else None)
        assert not (is_fitted and "local_batch" in options)


def test_chosen_batch_that_does_not_fit_is_refused_before_a_node_starts(prepared):
    with raises("data.fewer-samples-than-batch", match="--local-batch 300: node0 has only 287 .* 287 or fewer"):
        prepared(nodes=5, local_batch=300)


def test_task_that_prints_while_its_samples_are_counted_spoils_no_json(prepared, monkeypatch, capsys):
    order, build = prepared(nodes=5)._task_to_load(), fork_server._build
    monkeypatch.setattr(fork_server, "_build", lambda order: print("loads") or build(order))
    capsys.readouterr()
    assert len(fork_server.count_samples(order)) == 5
    assert capsys.readouterr() == ("", "loads\n")


def test_node_without_a_sample_is_named(prepared):
    with raises("data.fewer-samples-than-nodes", match="none for node1"):
        prepared(nodes=5)._fit_batches([3, 0, 3, 3, 3])


def test_large_testnet_says_which_defaults_it_has_changed(prepared, capsys):
    assert prepared(nodes=46, recipe="consensus").genesis.training.steps == 20
    assert "46 of the 46 nodes have fewer samples than the task's batch of 32" in " ".join(
        capsys.readouterr().err.split()
    )


@pytest.mark.parametrize(("nodes", "options", "steps"), [(44, {}, 200), (45, {}, 20), (45, {"local_batch": 8}, 200)])
def test_only_a_testnet_that_lowers_the_batch_takes_fewer_steps(prepared, nodes, options, steps):
    net = prepared(nodes=nodes, **options)
    is_lowered = NodeConfig.load(net.nodes[0].home.config).local_batch is not None
    assert (net.genesis.training.steps, is_lowered) == (steps, steps < 200)


@pytest.mark.parametrize(("options", "adapts"), [({}, True), ({"stall": 60}, False)])
def test_only_the_default_stall_follows_slow_links_and_steps(prepared, monkeypatch, options, adapts):
    net, now = prepared(nodes=5, **options), 0.0
    net._fork_server = type("Running", (), {"returncode": None})
    monkeypatch.setattr(testnet, "time", type("Clock", (), {"monotonic": lambda: now}))
    for links in (0, 1, 2, 1, 2):  # The last link only returns.
        net.nodes[0].status = {"step": 0, "connected": ["node1", "node2"][:links]}
        net._check()
        now += 25 if links < 2 else 15
    assert net._moved[1] == 50
    now = 50 + (150 if adapts else 60)
    net._check()
    now += 1
    with raises("testnet.stalled", testnet.TestnetFailed, match=f"no step in {150 if adapts else 60} s"):
        net._check()


@pytest.mark.parametrize(("limits", "raised"), [((256, 4096), [576]), ((256, 300), [300]), ((1024, 4096), [])])
def test_nodes_may_open_enough_files(monkeypatch, limits, raised):
    soft = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: soft.append(new[0]))
    testnet._allow_open_files(576)
    assert soft == raised
