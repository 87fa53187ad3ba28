"""Faults are injected in order, and nodes that do not resume are named."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from p2pnode.testbed.testnet import perturbed_testnet
from p2pnode.testbed.testnet.perturbations import Perturbation, Perturbations, Recovery, Split
from p2pnode.testbed.testnet.perturbed_testnet import PerturbedTestnet, topology
from p2pnode.testbed.testnet.processes import ProcessProvider
from p2pnode.testbed.testnet.provider import TestnetFailed
from p2pnode.testbed.testnet.stored_state import last_proposed_step
from p2pnode.testbed.testnet.testnet import Testnet, TestnetConfig
from tests.raising import raises

pytestmark = pytest.mark.long


NETWORK = b"n" * 32
TRAINING = {"task": "digits", "steps": 50, "local_batch": 4, "momentum": 0.9, "lr": 0.1}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(perturbed_testnet, "POLL_S", 0.002)


class Links(ProcessProvider):
    """Records the faults of links."""

    def __init__(self, meanwhile=lambda: None):
        self.faults_seen = []
        self._meanwhile = meanwhile

    def partition(self, *groups):
        asyncio.get_running_loop().call_soon(self._meanwhile)
        self.faults_seen.append(("partition", *groups))

    def heal(self, *groups):
        self.faults_seen.append(("heal", *groups))

    def unplug(self, position):
        self.faults_seen.append(("unplug", position))

    def plug(self, position):
        self.faults_seen.append(("plug", position))

    def slow(self, position, megabits):
        self.faults_seen.append(("slow", position, megabits))


def plan(out, nodes=3, stall_s=20.0, **more):
    values = {"seed": 0, "f": 1, "recipe": {"name": "consensus"}, "training": TRAINING}
    return TestnetConfig(out, values, nodes, 1, ("silent",), None, stall_s, **more)


def of(kind, *nodes, **more):
    return Perturbation(kind=kind, nodes=nodes, **{"at_step": 1, "for_s": 0.0, **more})


def a_testnet(out, *perturbations, **more):
    """A testnet without processes. Must be called in an event loop."""
    planned = Perturbations(recover_s=0.3, perturbation=perturbations or (of("kill", "node0"),))
    lines = []
    net = PerturbedTestnet(plan(out, **more), time.time(), lambda nodes: None, planned, lines.append)
    net.lines = lines
    net._fork_server = SimpleNamespace(returncode=None)
    net._moved = (0, time.monotonic())
    exchange = SimpleNamespace(quorum=lambda committee: 4)
    recipe = SimpleNamespace(exchanges=[exchange], exchanging=lambda members: members)
    net.genesis = SimpleNamespace(network=NETWORK, committee=None, resolved_recipe=recipe)
    return net


def propose(step, *nodes):
    for node in nodes:
        node.home.outbox.mkdir(parents=True, exist_ok=True)
        (node.home.outbox / f"{step:020d}-0-0.safetensors").write_bytes(b"")


def in_loop(test):
    """Run an asynchronous test."""

    def run(tmp_path, **arguments):
        asyncio.run(test(tmp_path, **arguments))

    run.__name__ = test.__name__
    return run


@in_loop
async def test_recovery_is_a_new_step_of_every_healthy_node(tmp_path):
    net = a_testnet(tmp_path, nodes=4)
    assert last_proposed_step(net.nodes[0].home) == -1
    propose(4, *net.nodes)
    waiting = asyncio.create_task(net._until_stepped(5.0))
    await asyncio.sleep(0)
    propose(9, net.nodes[3])  # a Byzantine node's step does not count
    net.nodes[1].home.path.mkdir(exist_ok=True)
    net.nodes[1].home.result.write_text("{}")  # this node finished, and has no steps left
    propose(6, net.nodes[2])
    propose(5, net.nodes[0])  # this node may have been in step 5 before
    await asyncio.sleep(0.02)
    assert not waiting.done()
    propose(6, net.nodes[0])
    outcome = await waiting
    assert outcome.missing == ()
    assert 0 <= outcome.first_s <= outcome.seconds < 5


@in_loop
async def test_nodes_that_do_not_resume_in_time_are_named(tmp_path):
    net = a_testnet(tmp_path)
    propose(4, *net.nodes)
    assert await net._until_stepped(0.01) == Recovery(None, None, ("node0", "node1"))
    waiting = asyncio.create_task(net._until_stepped(0.1))
    await asyncio.sleep(0)
    propose(9, net.nodes[0])
    outcome = await waiting
    assert (outcome.first_s is not None, outcome.seconds, outcome.missing) == (True, None, ("node1",))


@in_loop
async def test_perturbations_start_in_order_at_their_step_and_none_after_the_end(tmp_path):
    started = []
    net = a_testnet(tmp_path, *(of("kill", f"node{i}", at_step=10 * (i + 1)) for i in range(3)))

    async def inject(one):
        assert net._active
        assert not net._all_over()
        started.extend(one.nodes)
        return Recovery(0.1, 0.2)

    net._inject = inject
    perturbing = asyncio.create_task(net._perturb())
    for step, nodes, expected in (
        (9, net.honest, []),
        (12, net.nodes[:1], []),
        (10, net.nodes[1:], ["node0"]),
        (22, net.honest, ["node0", "node1"]),
    ):
        propose(step, *nodes)
        await asyncio.sleep(0.03)
        assert started == expected
    for node in net.honest:
        node.home.result.write_text("{}")
    propose(49, *net.honest)
    await perturbing
    assert started == ["node0", "node1"]
    assert not net._active
    assert net.lines[0] == "kill of node0: all healthy nodes stepped again after 0.2 s"


@pytest.mark.parametrize(
    ("kind", "nodes", "proposals", "stepped"),
    [
        ("partition", (0, 1), {1: 6}, ()),  # messages from before the cut complete a step
        ("partition", (0, 1), {1: 7}, ("node1",)),
        ("partition", (0, 1), {3: 7, 4: 9}, ("node3",)),  # node4 is Byzantine
        ("partition", (0,), {3: 30}, ()),  # four nodes are a quorum
        ("partition", (0,), {3: 30, 0: 7}, ("node0",)),
        ("disconnect", (0, 1), {0: 7, 2: 7}, ("node0", "node2")),
    ],
)
def test_nodes_that_step_without_a_quorum_are_found(tmp_path, kind, nodes, proposals, stepped):
    async def work():
        links = Links(lambda: [propose(step, net.nodes[i]) for i, step in proposals.items()])
        net = a_testnet(tmp_path, nodes=5, provider=links)
        propose(5, *net.nodes)
        sides = [list(nodes)] if kind == "partition" else [[node] for node in nodes]
        sides.append([i for i in range(5) if i not in nodes])
        outcome = await net._inject(of(kind, *(f"node{i}" for i in nodes)))
        assert outcome.split == Split(tuple(map(len, sides)), 4, stepped)
        assert links.faults_seen == [("partition", *sides), ("heal", *sides)]

    asyncio.run(work())


@in_loop
async def test_partition_cuts_its_nodes_off_from_the_relay(tmp_path):
    net = a_testnet(tmp_path, nodes=5, provider=Links(), relay=True)
    outcome = await net._inject(of("partition", "node0", "node2"))
    assert outcome.split == Split((1, 1, 3), 4, ())
    assert net.plan.provider.faults_seen == [("unplug", 0), ("unplug", 2), ("plug", 2), ("plug", 0)]


@in_loop
async def test_slow_link_regains_its_rate(tmp_path):
    net = a_testnet(tmp_path, provider=Links())
    await net._inject(of("slow", "node2", megabits=0.5))
    assert net.plan.provider.faults_seen == [("slow", 2, 0.5), ("slow", 2, None)]


@in_loop
async def test_standstill_during_a_fault_is_no_stall_and_a_failure_ends_the_run(tmp_path):
    net = a_testnet(tmp_path, stall_s=0.0)
    net._active = True
    for _ in range(2):
        net._check()
        await asyncio.sleep(0.01)
    net._active = False
    net._check()
    await asyncio.sleep(0.01)
    with raises("testnet.stalled", TestnetFailed, match=" 0 s"):
        net._check()
    net._perturbing = asyncio.create_task(net._wait(lambda: False, "an event"))
    await asyncio.wait([net._perturbing])
    with raises("testnet.perturbation-timed-out", TestnetFailed, match=" 0 s"):
        net._check()


@in_loop
async def test_only_perturbed_nodes_may_be_down_and_the_run_waits_for_them(tmp_path):
    net = a_testnet(tmp_path)
    for node in net.honest:
        node.exit = -9
    net._active, net._down = True, ("node0", "node1")
    net._check()
    assert not net._all_over()
    net._down = ("node0",)
    with raises("testnet.node-failed", TestnetFailed, match="node1 .*by itself.* -9"):
        net._check()


def test_summary_has_each_outcome_and_the_failures(tmp_path, monkeypatch):
    async def work():
        net = a_testnet(tmp_path, of("kill", "node0"), of("liar", "node1", for_s=None, at_step=9))
        net.recovered = [Recovery(0.1, 0.2)]
        net.nodes[1].honest = False
        evidence = [{"accused": name} for name in ("node0", "node1", "node2")]
        monkeypatch.setattr(
            Testnet, "_sum_up", lambda self: {"evidence": evidence, "disagreement": 0.0, "f": 1, "failures": []}
        )
        return net._sum_up()

    summary = asyncio.run(work())
    assert (summary["f"], summary["recover_s"]) == (1, 0.3)
    first, second = summary["perturbations"]
    assert first["nodes"] == ("node0",)
    assert first["outcome"] == {"first_s": 0.1, "seconds": 0.2, "missing": (), "split": None, "lost": ()}
    assert second["outcome"] is None
    assert [failure.partition(":")[0] for failure in summary["failures"]] == [
        "liar of node1",
        "node0 is accused, and was honest",
    ]


def test_fault_that_an_honest_node_logged_is_an_accusation(tmp_path, monkeypatch):
    async def work():
        net = a_testnet(tmp_path)
        net.recovered = [Recovery(0.1, 0.2)]
        for node, peer in zip(net.nodes, ("node1", "node2", "node0"), strict=True):  # node2 is Byzantine
            node.home.path.mkdir()
            node.home.log.write_text(f'{{"event": "fault", "peer": "{peer}"}}\n')
        return net._sum_up()

    monkeypatch.setattr(Testnet, "_sum_up", lambda self: {"evidence": [], "disagreement": 0.0, "failures": []})
    assert asyncio.run(work())["failures"] == ["node1 is accused, and was honest"]


def test_topology_follows_from_the_plan(tmp_path):
    net = topology(plan(tmp_path, nodes=4, relay=True), "netns")
    assert (net.honest, net.byzantine, net.f, net.steps) == (("node0", "node1", "node2"), ("node3",), 1, 50)
    assert net.slack_s == 10.0
    assert topology(plan(tmp_path, nodes=4, script=("train",)), "netns").slack_s == 30.0
    assert "partition" in net.faults
    assert "partition" not in topology(plan(tmp_path, nodes=4), "processes").faults


@in_loop
async def test_wrong_exit_code_fails_the_run(tmp_path):
    stopping = SimpleNamespace(signal=lambda node, number: setattr(node, "exit", 0))
    with raises("testnet.unexpected-exit-code", TestnetFailed, match="node0 .*code 0.* -9"):
        await a_testnet(tmp_path, provider=stopping)._inject(of("kill", "node0"))


@in_loop
async def test_only_a_script_may_end_with_the_code_of_sigterm(tmp_path):
    stopping = SimpleNamespace(signal=lambda node, number: setattr(node, "exit", -number))
    net, started = a_testnet(tmp_path, provider=stopping, script=("train",)), []
    net._start = started.append
    await net._inject(of("restart", "node0"))
    assert started == net.nodes[:1]
    with raises("testnet.unexpected-exit-code", TestnetFailed, match=r"node0 .*code -15.* 0\b"):
        await a_testnet(tmp_path, provider=stopping)._inject(of("restart", "node0"))


@in_loop
async def test_node_without_a_process_gets_no_signal(tmp_path):
    with raises("testnet.node-not-running", TestnetFailed, match="node0 "):
        await a_testnet(tmp_path)._inject(of("pause", "node0"))


@in_loop
async def test_expelled_node_is_left_out_of_a_fault(tmp_path):
    signalled = []
    net = a_testnet(tmp_path, provider=SimpleNamespace(signal=lambda node, number: signalled.append(node.name)))
    net.nodes[2].exit = 0
    await net._inject(of("pause", "node0", "node2"))
    assert signalled == ["node0", "node0"]


def finish(node):
    node.home.path.mkdir(exist_ok=True)
    node.home.result.write_text("{}")
    node.exit = 0


@pytest.mark.parametrize("kind", ["kill", "restart", "full", "pause"])
def test_node_that_finishes_just_before_its_fault_is_no_failure(tmp_path, kind):
    async def work():
        net = a_testnet(tmp_path)
        net._start = lambda node: None
        for node in net.honest:
            finish(node)
        assert (await net._inject(of(kind, "node0"))).missing == ()

    asyncio.run(work())


@in_loop
async def test_fault_lasts_until_a_finished_node_has_started_again(tmp_path):
    net = a_testnet(tmp_path)
    net._order = lambda order: None
    for node in net.honest:
        finish(node)
    injecting = asyncio.create_task(net._inject(of("restart", "node0")))
    await asyncio.sleep(0.05)
    assert not injecting.done(), "the testnet would end, and its SIGTERM would kill the new process"
    net.nodes[0].heard_at = time.monotonic()
    await injecting


@in_loop
async def test_byzantine_node_gets_no_signal_before_it_has_started(tmp_path):
    net, injected = a_testnet(tmp_path, of("restart", "node2")), []
    net._order = lambda order: None

    async def inject(one):
        injected.append(one)
        return Recovery(0.1, 0.2)

    net._inject = inject
    net._start(net.nodes[2])
    propose(5, *net.honest)
    perturbing = asyncio.create_task(net._perturb())
    await asyncio.sleep(0.05)
    assert not injected
    net.nodes[2].heard_at = time.monotonic()
    await perturbing
    assert injected
