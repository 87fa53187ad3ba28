"""A testnet keeps earlier runs, finds free ports, and names the cause when it gives up."""

import asyncio
import json
import socket
import time
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pnode.cli.rendering import testnet as rendering
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.server import AdminServer
from p2pnode.node.endings.record import write_record
from p2pnode.testbed.testnet import provider, testnet
from p2pnode.testbed.testnet.testnet import NodeView, TestnetConfig, archive_previous_run, disagreement, free_ports
from tests.loopback import PATIENCE_S, found_network
from tests.raising import raises

pytestmark = pytest.mark.long


TRAINING = {"task": "digits", "steps": 10, "local_batch": 4, "momentum": 0.9, "lr": 0.1}


def plan(out, nodes=5, byzantine=1, stall_s=60.0, **more):
    values = {"f": 1, "training": TRAINING}
    return TestnetConfig(out, values, nodes, byzantine, ("silent",), None, stall_s, **more)


def a_testnet(out, **more):
    """A testnet without processes."""

    async def make():
        net = testnet.Testnet(plan(out, **more), time.time(), lambda nodes: None)
        net._fork_server = SimpleNamespace(returncode=None)
        net._moved = (0, time.monotonic())
        return net

    return asyncio.run(make())


def tree(folder):
    return {str(path.relative_to(folder)): path.is_file() and path.read_text() for path in folder.rglob("*")}


@pytest.mark.parametrize(("evaluations", "every"), [(20, 1), (3, 3), (0, 0)])
def test_nodes_evaluate_as_often_as_planned(tmp_path, evaluations, every):
    a_testnet(tmp_path / "net", evaluations=evaluations)._create()
    assert NodeConfig.load(Home(tmp_path / "net" / "node0").config).evaluate_every == every


@pytest.mark.parametrize(("nodes", "least_s"), [(7, 10), (12, 19.8)])
def test_nodes_have_time_to_open_all_links_at_once_on_a_shared_machine(tmp_path, nodes, least_s):
    a_testnet(tmp_path / "net", nodes=nodes)._create()
    assert NodeConfig.load(Home(tmp_path / "net" / "node0").config).handshake_s == pytest.approx(least_s, rel=0.01)


def test_node_of_a_tiny_model_gets_one_thread_on_a_large_machine(tmp_path, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.setattr("p2pnode.config.site.threads.usable_cores", lambda: 64)
    a_testnet(tmp_path / "net")._create()
    assert NodeConfig.load(Home(tmp_path / "net" / "node0").config).threads == 1


@pytest.mark.parametrize(
    ("named", "gpus", "written"),
    [
        ((), ("xpu:0", "xpu:1"), ["xpu:0", "xpu:1", "cpu", "xpu:1", "xpu:0"]),
        ((), ("mps:0",), ["auto", "auto", "cpu", "auto", "auto"]),
        (("cuda:1",), (), ["cuda:1", "cuda:1", "cpu", "cuda:1", "cuda:1"]),
    ],
)
def test_nodes_are_dealt_among_the_devices_unless_their_site_names_one(tmp_path, named, gpus, written):
    net = a_testnet(tmp_path / "net", devices=named, sites=[{}, {}, {"device": "cpu"}])
    net._create()
    net._deal(named or gpus)
    assert [NodeConfig.load(node.home.config).device for node in net.nodes] == written
    assert [node.device for node in net.nodes] == [gpus[0] if one == "auto" else one for one in written]


def test_rounds_without_a_late_nodes_update_count_as_exchanges(tmp_path):
    late = NodeView("a", Home(tmp_path), honest=True)
    late.result = {"name": "a", "steps": 30, "aggregated": {"a": 26, "liar": 30}}
    row = testnet._attacker_row("liar", [late], SimpleNamespace(consensus=object()))
    assert (row["aggregated"], row["exchanges"]) == (30, 30)


@pytest.mark.parametrize(
    ("shares", "means", "ending"),
    [
        ([0.5, None, 0.7], (0.6, 0.3), "steps; the rule has cut its updates by 95%; its pull is 90% of an equal one"),
        ([None] * 3, (None, None), "2 of 3 steps"),
    ],
    ids=["examined", "never examined"],
)
def test_excluded_share_is_the_mean_over_the_examined_vectors_of_an_attacker(tmp_path, shares, means, ending):
    """A busy node examines few steps, and these may all lack the attacker's vector."""
    node = NodeView("a", Home(tmp_path), honest=True)
    node.result = {"name": "a", "steps": 3, "aggregated": {"a": 3, "liar": 2}}
    views = [{"looked": True, "excluded": [0.1, share], "usual": 0.3 if share else 0.1} for share in shares]
    history = {"members": ["a", "liar"], "steps": [{"exchanges": [view]} for view in views]}
    node.home.history.write_text(json.dumps(history))
    row = testnet._attacker_row("liar", [node], SimpleNamespace(consensus=None))
    assert (row["excluded"], row["excluded_usual"]) == means
    account = {"members": [{"name": "liar", "pull": means[0] and 0.9, "weight": means[0] and 0.05}], "notes": []}
    summary = {"steps": 3, "exchanges": [{"rule": "trimmed-mean"}], "account": account}
    assert rendering._attacker(row, summary).endswith(ending)


def test_last_nodes_are_byzantine(tmp_path):
    for byzantine in range(4):
        net = a_testnet(tmp_path, nodes=4, byzantine=byzantine)
        assert [node.honest for node in net.nodes] == [True] * (4 - byzantine) + [False] * byzantine


@pytest.mark.parametrize(
    ("share", "target", "attacks"),
    [(0.0, "ascent", []), (0.1, "ascent", ["poison=0.1"]), (0.1, "alie", ["poison-alie=0.1"])],
)
def test_poisoned_share_is_that_of_every_honest_node(tmp_path, monkeypatch, share, target, attacks):
    net, orders = a_testnet(tmp_path, poisoned_share=share, poison_target=target), []
    monkeypatch.setattr(net, "_order", orders.append)
    for node in net.nodes:
        net._start(node)
    assert [order["attacks"] for order in orders] == [attacks] * 4 + [["silent"]]


def test_unsafe_network_is_refused_before_a_process_starts_or_a_run_is_moved(tmp_path, monkeypatch):
    monkeypatch.setattr(asyncio, "create_subprocess_exec", None)
    out = tmp_path / "net"
    out.mkdir()
    (out / "genesis.json").write_text("an earlier run")
    with raises("recipe.f-too-large", match="n ≥ 5"):
        asyncio.run(a_testnet(out, nodes=4).run())
    assert tree(tmp_path) == {"net": False, "net/genesis.json": "an earlier run"}


# Folders.


def test_earlier_runs_are_kept(tmp_path):
    folder = tmp_path / "net"
    for run in range(3):
        archive_previous_run(folder)
        assert not folder.exists()
        (folder / "node0").mkdir(parents=True)
        (folder / "genesis.json").write_text(f"run {run}")
        (folder / "node0" / "pid").write_text("99999\n")  # of a killed process
    runs = {path.name: (path / "genesis.json").read_text() for path in tmp_path.iterdir()}
    assert runs == {"net.1": "run 0", "net.2": "run 1", "net": "run 2"}


def test_empty_folder_stays(tmp_path):
    (tmp_path / "empty").mkdir()
    archive_previous_run(tmp_path / "empty")
    assert [path.name for path in tmp_path.iterdir()] == ["empty"]


def test_folder_that_is_no_testnet_or_in_use_is_refused_and_left_alone(tmp_path):
    running = tmp_path / "running"
    for folder, file in ((tmp_path / "thesis", "chapter1.tex"), (running, "genesis.json")):
        folder.mkdir()
        (folder / file).write_text("years of work")
    (tmp_path / "file").write_text("a file")
    (running / "node0").mkdir()
    with Home(running / "node0").lock():
        before = tree(tmp_path)
        for name, code, named in (
            ("thesis", "testnet.folder-not-empty", None),
            ("file", "testnet.folder-not-empty", None),
            ("n" * 256, "testnet.unusable-folder", "File name too long"),
            ("running", "home.in-use", "runs this node"),
        ):
            with raises(code, match=named):
                archive_previous_run(tmp_path / name)
        assert tree(tmp_path) == before


# Ports.


def test_free_ports_differ_before_anybody_listens(monkeypatch):
    monkeypatch.setattr(provider, "PORTS", provider.PORTS[:100])
    assert len({port for _ in range(40) for port in free_ports(2)}) == 80


def test_port_of_a_server_is_not_free(monkeypatch):
    taken, free = ports = tuple(free_ports(2))
    monkeypatch.setattr(provider, "PORTS", ports)
    with socket.create_server(("127.0.0.1", taken)):
        assert free_ports(1) == free_ports(1) == [free]


def test_too_few_ports_are_reported(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setattr(provider, "PORTS", range(port, port + 1))
        with raises("testnet.no-free-ports", testnet.TestnetFailed, match=f" 1 .* {port} "):
            free_ports(1)


def test_disagreement_is_the_largest_distance_relative_to_a_norm(tmp_path):
    def of(*models):
        nodes = []
        for i, model in enumerate(models):
            home = Home(tmp_path / f"m{i}")
            home.path.mkdir(exist_ok=True)
            save_file({"model": np.array(model, np.float32)}, home.checkpoint)
            nodes.append(NodeView(f"m{i}", home, honest=True))
        return disagreement(nodes)

    assert of([3, 4], [3, 4], [3, 4]) == 0
    assert of([0, 0], [0, 0]) == 0, "a table's model starts at zero"
    assert of([10, 0], [10, 0], [0, 5]) == pytest.approx(125**0.5 / 5)
    assert of([3e38, 3e38], [-3e38, -3e38]) == pytest.approx(2), "no overflow"


def test_paused_node_delays_no_poll_of_the_others(tmp_path, monkeypatch):
    """A paused process accepts connections, and never answers."""
    monkeypatch.setattr(testnet, "_POLL_TIMEOUT_S", 1e6)
    polls = []

    async def work():
        net = testnet.Testnet(plan(tmp_path, nodes=2, byzantine=0, poll_s=0.01), time.time(), len)
        paused = await asyncio.start_server(lambda reader, writer: polls.append(writer), "127.0.0.1", 0)
        status = {"step": 0, "finished": False}
        server = AdminServer("127.0.0.1:0", lambda: status)
        await server.start()
        net.nodes[0].status_address = server.address
        net.nodes[1].status_address = f"127.0.0.1:{paused.sockets[0].getsockname()[1]}"
        began = net.nodes[1].heard_at
        async with net._asking() as ask:
            for step in (3, 4):
                status["step"] = step
                while net.nodes[0].step < step:
                    await asyncio.wait_for(ask(), PATIENCE_S)
        assert net.nodes[0].heard_at > began
        assert (net.nodes[1].heard_at, net.nodes[1].status) == (began, {})
        assert len(polls) == 1
        paused.close()
        await server.stop()

    asyncio.run(work())


# Giving up.


def report(node, step, waiting_for=()):
    node.status = {"step": step, "waiting_for": list(waiting_for), "finished": False}


def let_time_pass(net):
    net._moved = (net._moved[0], time.monotonic() - 6)


def test_stall_names_the_nodes_that_block_others(tmp_path):
    net = a_testnet(tmp_path, stall_s=5.0)
    for step in range(4):  # a step of any honest node is progress
        report(net.nodes[2], step)
        let_time_pass(net)
        net._check()
    report(net.nodes[0], 4, ["node4", "node2"])
    report(net.nodes[1], 4, ["node4"])
    net._check()
    report(net.nodes[4], 100)  # a Byzantine node's step is not
    net.nodes[4].exit = -9
    let_time_pass(net)
    with pytest.raises(testnet.TestnetFailed) as failure:
        net._check()
    assert str(failure.value) == (
        "no step in 5 s: node0 waits at step 4 for node4, node2; node1 waits at step 4 for node4; node4 ended"
        ". Remedy: if the nodes only need more time, raise --stall"
    )


@pytest.mark.parametrize(
    ("status", "work"),
    [
        ({}, "starts"),
        ({"phase": "training", "gradients": 3, "computing_seconds": 9.0}, "computes for 9 s, gradients: 3"),
        ({"phase": "training", "gradients": 3, "computing_seconds": 0.2}, "computes, gradients: 3"),
        ({"links": [{"receiving": [2**20, 2**22]}]}, "receives vectors, 25% of 4.0 MiB"),
    ],
)
def test_busy_node_is_no_stall_until_it_seems_to_hang(tmp_path, status, work):
    net = a_testnet(tmp_path, stall_s=5.0)
    net.nodes[0].pid, net.nodes[0].status = 1, status
    net._check()
    let_time_pass(net)
    net._busy_at -= 6
    net._check()
    net._moved = (net._moved[0], time.monotonic() - 301)
    with raises("testnet.stalled", testnet.TestnetFailed, match=f"300 s: node0 {work}"):
        net._check()


def test_failed_honest_node_ends_the_run_with_its_reason(tmp_path):
    net = a_testnet(tmp_path)
    home = net.nodes[1].home
    home.path.mkdir()
    net.nodes[4].exit = -9
    net._check()
    net.nodes[4].exit = 1
    with raises("testnet.node-failed", testnet.TestnetFailed, match="node4 could not begin its attack: .*no output"):
        net._check()
    net.nodes[0].run = 1  # its peers have left it behind
    net._check()
    net.nodes[0].run, net.nodes[4].status = 0, {"step": 1}  # a Byzantine node may fail later
    net._check()
    net.nodes[1].exit = 1
    for file, text, message in (
        (None, "", "no output"),
        (home.output, "x\ncrash\n\n", "crash"),
    ):
        if file is not None:
            file.write_text(text)
        with raises("testnet.node-failed", testnet.TestnetFailed, match=f"node1 .*code 1: .*{message}"):
            net._check()
    (genesis := found_network(tmp_path / "other", 1)[0]).save(home.genesis)
    write_record(home, genesis, state="failed", cause="why")
    with raises("testnet.node-failed", testnet.TestnetFailed, match="code 1: why .more in"):
        net._check()


def test_killed_node_is_tolerated_and_killed_network_or_fork_server_is_not(tmp_path):
    net = a_testnet(tmp_path)
    net.nodes[0].exit = -9
    net._check()
    net._fork_server.returncode = -9
    with raises("testnet.fork-server-ended", testnet.TestnetFailed, match="was killed"):
        net._check()
    for node in net.honest:
        node.exit = -9
    with raises("testnet.all-nodes-killed", testnet.TestnetFailed):
        net._check()
