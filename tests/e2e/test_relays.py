"""Real nodes behind NAT, with the real timeouts, whose relays are flooded, die, stall and meddle.

Each node and relay runs in a thread that has entered its namespace, so that they share one torch.
"""

import asyncio
import json
import random
import resource
import socket
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import uvloop

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import split_address
from p2pnode.config.site.home import Home
from p2pnode.network.relay.connect import check_relay
from p2pnode.network.relay.failures import Cause
from p2pnode.network.relay.server import new_token
from p2pnode.node.membership.network_creation import NO_PORT, create_home
from p2pnode.testbed.testnet.netns import enter
from tests.loopback import PATIENCE_S, SETTINGS, found_network, until
from tests.machines import require_linux
from tests.nat import Nat, needs_nat
from tests.nodes.test_reconfiguration import Member, arrive, change
from tests.nodes.test_rounds import assert_one_certified_model
from tests.relays import MeddlingRelay, behind, relaying
from tests.running_nodes import make, model, run_homes

pytestmark = pytest.mark.long


RECIPE = {"name": "consensus", "local_steps": 1}
RECOVERY_S = 30


@pytest.fixture
def nat():
    with Nat(4) as built:
        yield built


def at(nat, where, work):
    """The future of `work()`, in a thread at a site."""
    threads = ThreadPoolExecutor(1, initializer=enter, initargs=(nat.namespace(where),))
    future = threads.submit(work)
    threads.shutdown(wait=False)
    return future


def wait(true, what, seconds=PATIENCE_S):
    asyncio.run(until(true, what, seconds))


@contextmanager
def relay_process(nat, folder, port):
    command = nat.command("public", sys.executable, "-m", "p2pnode", "relay", folder, "--listen", f"0.0.0.0:{port}")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield SimpleNamespace(process=process, url=RelayUrl.parse(process.stdout.readline().strip()))
        finally:
            process.kill()


@contextmanager
def meddling_relay(nat):
    started, over = [], []

    async def serve():
        async with relaying(MeddlingRelay, host=nat.PUBLIC) as relay:
            started.append(relay)
            await until(lambda: over, "the end of the test", 10 * PATIENCE_S)

    served = at(nat, "public", lambda: uvloop.run(serve()))
    try:
        wait(lambda: started, "the relay")
        yield started[0]
    finally:
        over.append(True)
        served.result()


@contextmanager
def training(nat, homes):
    """The running nodes, and the futures of their results. At the end, no node may have blamed a peer."""
    nodes, loops = [make(home) for home in homes], {}

    async def run(node):
        loops[node] = asyncio.get_running_loop()
        return await node.run()

    runs = [at(nat, site, lambda node=node: uvloop.run(run(node))) for site, node in enumerate(nodes, 1)]
    try:
        wait(lambda: len(loops) == len(nodes), "the start")
        yield nodes, runs
    finally:
        for node, running in zip(nodes, runs, strict=True):
            if not running.done():
                loops[node].call_soon_threadsafe(node.stop)
        for running in runs:
            running.result()
    assert [node._log.of("fault") + node._log.of("banned") for node in nodes] == [[]] * len(nodes)


def carriers(nodes):
    """How many ends of links each relay carries."""
    return Counter(node.mesh.relay(peer) for node in nodes for peer in range(len(nodes)) if node.mesh.link(peer))


def busiest(nodes, relays):
    wait(lambda: carriers(nodes).total() == 12, "all links")
    return max(relays, key=lambda relay: carriers(nodes)[str(relay.url)])


def goes_on(nodes, what, without=None):
    """Wait until all links avoid a relay, and every node has finished three more rounds."""
    began, step = time.monotonic(), max(node.core.engine.position.step for node in nodes)

    def recovered():
        links = carriers(nodes)
        return (
            links.total() == 12 and without not in links and all(n.core.engine.position.step > step + 3 for n in nodes)
        )

    wait(recovered, what, RECOVERY_S)
    print(f"{what}: {time.monotonic() - began:.1f} s")


def endless(folder, relays):
    genesis, homes = found_network(folder, 4, 1, steps=10**6, recipe=RECIPE, reconnect_s=2.0)
    behind(genesis, homes, *relays)
    return homes


def peak_mib(process):
    require_linux()
    return int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


@needs_nat
def test_training_outlasts_a_stranger_idle_connections_and_a_killed_relay(nat, tmp_path):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4096)), hard))
    with ExitStack() as stack:
        relays = [stack.enter_context(relay_process(nat, tmp_path / str(port), port)) for port in (7001, 7002)]
        homes = endless(tmp_path / "net", relays)
        nodes, _ = stack.enter_context(training(nat, homes))
        relay = busiest(nodes, relays)
        before, address = peak_mib(relay.process), split_address(relay.url.address)

        def intrude():
            idle = [stack.enter_context(socket.create_connection(address)) for _ in range(1000)]
            guessed = replace(relay.url, token=new_token())
            return idle, asyncio.run(check_relay(guessed, NodeKey.generate()))

        idle, failure = at(nat, 1, intrude).result()  # from the address of a member
        assert failure.cause is Cause.TOKEN_REFUSED
        goes_on(nodes, "rounds beside 1,000 idle connections")
        assert [connection.recv(1) for connection in idle[:700]] == [b""] * 700
        print(f"the relay's peak memory: {before:.0f} MiB before, {peak_mib(relay.process):.0f} MiB after")
        assert peak_mib(relay.process) < before + 16
        relay.process.kill()
        goes_on(nodes, "rounds after the kill", without=str(relay.url))
        shown = json.dumps([[node._log.events, node.status()] for node in nodes], default=str)
        assert not any(one.url.token in shown for one in relays)


@pytest.mark.nightly
@needs_nat
def test_training_outlasts_a_relay_that_passes_heartbeats_but_no_vectors(nat, tmp_path):
    with meddling_relay(nat) as one, meddling_relay(nat) as other:
        with training(nat, endless(tmp_path, (one, other))) as (nodes, _):
            bad = busiest(nodes, (one, other))
            goes_on(nodes, "rounds before the stall")
            bad.meddle = lambda data, sink: (
                [] if sink in bad.of_vectors and bad.carried[sink] > 4096 else [(sink, data)]
            )
            goes_on(nodes, "rounds after the stall", without=str(bad.url))
        assert any("stalls" in ended["reason"] for node in nodes for ended in node._log.of("disconnected"))


@needs_nat
def test_relay_that_changes_replays_and_swaps_bytes_changes_no_model(nat, tmp_path):
    """With f = 0 every round has every update, so the model is that of an undisturbed run."""
    draws, done = random.Random(0), Counter()
    _, direct = found_network(tmp_path / "direct", 3, steps=12, recipe=RECIPE)
    uvloop.run(run_homes(direct))
    with meddling_relay(nat) as relay:

        def meddle(data, sink):
            if done.total() >= 9 or relay.carried[sink] < 4096 or draws.random() > 0.1:
                return [(sink, data)]
            done[how := done.total() % 3] += 1
            changed = data[:-1] + bytes([data[-1] ^ 1])
            another = draws.choice([each for each in relay.carried if each is not sink])
            return ([(sink, changed)], [(sink, data)] * 2, [(another, data), (sink, data)])[how]

        relay.meddle = meddle
        genesis, homes = found_network(tmp_path / "relayed", 3, steps=12, recipe=RECIPE)
        behind(genesis, homes, relay)
        with training(nat, homes) as (_, runs):
            assert all(run.result(PATIENCE_S) for run in runs)
    assert len(done) == 3
    assert_one_certified_model(genesis, homes)
    assert model(homes[0]).tobytes() == model(direct[0]).tobytes()


@pytest.mark.nightly
def test_member_joins_and_fetches_the_state_through_a_relay_and_all_move_to_another(tmp_path):
    async def work():
        async with relaying() as first, relaying() as second:
            genesis, homes = found_network(tmp_path, 4, 1, steps=10**6, recipe=RECIPE | {"patience": 0.5})
            card = create_home(late := Home(tmp_path / "late"), "late", None, SETTINGS, NO_PORT, None, [first.url.text])
            genesis = behind(genesis, [*homes, late], first)
            *present, new = members = [Member(home) for home in (*homes, late)]
            for member in present:
                member.start()
            await until(lambda: all(one.node and one.learns_in(genesis) for one in present), "they learn")
            arriving = asyncio.create_task(arrive(new))
            joined = await change(present, add=(card,))
            await until(lambda: arriving.done() and new.node and new.learns_in(joined), "the new member learns")
            assert new.node._log.of("state fetched")
            cards = [card.with_relays(lambda _: second.url.text) for card in joined.members]
            await change(members, replace=tuple(sorted(cards, key=lambda card: card.name)))
            assert set(carriers([member.node for member in members])) == {str(second.url)}
            await asyncio.gather(*(member.stop() for member in members))

    uvloop.run(work())


def test_testnet_runs_all_links_through_one_relay(call, tmp_path, warm):
    code, out, _ = call("testnet", "--relay", "--nodes", 5, "--steps", 8, "--out", tmp_path, "--json")
    url = RelayUrl.parse((tmp_path / "relay" / "url").read_text().strip())
    assert (code, json.loads(out)["relay"]) == (0, str(url))
    assert not any("address" in member for member in json.loads((tmp_path / "genesis.json").read_text())["members"])
    holders = {path.name for path in tmp_path.rglob("*") if path.is_file() and url.token.encode() in path.read_bytes()}
    assert holders == {"url", "genesis.json", "card.json"}
