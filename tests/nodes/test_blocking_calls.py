"""Lists each call that can block a node's event loop, with its reason and its bound, and fails on any other.

`tests/blocking_calls.py` finds the calls. A new one belongs into a thread, unless it has a bound as good as these.
The list covers a node's run. `fit` and `attach` also build the node inside the loop, when it has no link yet.
"""

import asyncio

import aiohttp
import pytest
import uvloop

from p2pnode.monitoring.log import open_log
from p2pnode.node.runtime.build import build_node
from tests.blocking_calls import functions_of, in_the_source, observed
from tests.loopback import found_network
from tests.running_nodes import run_all

pytestmark = pytest.mark.long


NOTHING = "It waits for nothing."
HOME = "It takes as long as the home's disk needs, without which the node can sign nothing anyway."
CACHE = f"It does not wait for a flush. {HOME}"
INSTALLED = "It reads local files of the installation or of the owner's settings, once."
RESOLVER = "The system's resolver has a timeout. No link exists yet."
STOP = "The links have closed. SIGTERM ends the wait within `forced_exit.GRACE_S`."

BLOCKING = {
    # These come while the node runs.
    "monitoring.log:_File.write": ("A crash must find the line in the file. A pipe gets an outlet.", CACHE),
    "monitoring.log:_File._ends_complete": ("It looks for half a line.", CACHE),
    "monitoring.log:_Tee._write": ("It prints the line.", "`system.streams` queues it."),
    "monitoring.dashboard:plotly_file": ("The dashboard's page asks for its library.", INSTALLED),
    "monitoring.headlines:Observation.of": ("A testnet asks whether a silent node has left a result.", CACHE),
    "node.runtime.status:NodeStatus._disk": ("The status has the free bytes.", CACHE),
    "node.runtime.recording:_write": ("A recording has the core's inputs in their order.", CACHE),
    "storage.proposals:approved": ("Each second, the node looks for the owner's approvals.", CACHE),
    "storage.recent_signatures:RecentSignatures.append": ("A signature is noted before it leaves.", CACHE),
    "storage.witness:Witness.note": ("A signature is noted before it leaves.", CACHE),
    "storage.spill_file:SpillFile.put": ("The core evicts a vector.", CACHE),
    "storage.spill_file:SpillFile.get": ("A late peer asks for an evicted vector.", HOME),
    "storage.spill_file:SpillFile._at": ("It opens that file and seeks in it.", CACHE),
    "storage.checkpoint:_read_verified": ("A late peer asks for an own vector that left the memory.", HOME),
    "arrays.scratch:_reserved": ("A large vector arrives into a file.", CACHE),
    "node.membership.decisions:load_decision": ("A late peer asks how a network has ended.", HOME),
    "node.membership.decisions:load_vouch": ("A late peer asks for the last state of that network.", HOME),
    "storage.homes.run_sets:record_removal": ("The members remove this node from a set, once.", HOME),
    "network.relay.outbound:_context": ("The first link through a relay needs the root certificates.", INSTALLED),
    "network.relay.outbound:open_direct": ("It parses a numeric address.", NOTHING),
    "network.relay.client:_bridge": ("It shuts down a socket that does not block.", NOTHING),
    "network.channels:VectorChannel.connection_lost": ("It tells its thread to end, with `wait=False`.", NOTHING),
    "network.relay.client:_hung_up": ("It polls with a timeout of 0.", NOTHING),
    # These come before the first link.
    "monitoring.home_server:HomeServer.start": ("It writes the admin address.", CACHE),
    "network.listener:listen": ("`listen` may be a name.", RESOLVER),
    "network.discovery:Discovery.start": ("`listen` may be a name.", RESOLVER),
    "network.tls:_as_path": ("It writes the key into an empty pipe that is larger.", NOTHING),
    "network.tls:_pinned": ("It loads the node's certificate.", HOME),
    "network.relay.server:relay_context": ("It loads the certificate of the node's relay.", INSTALLED),
    "network.relay.service:_public_host": ("It reads the name in that certificate.", INSTALLED),
    "network.relay.service:_own_host": ("It asks the kernel for an interface's address.", NOTHING),
    "config.identity.keys:NodeKey.load": ("A TLS context that is given no key reads it.", HOME),
    "network.relay.service:load_url": ("The node's relay keeps its URL.", HOME),
    "network.relay.service:save_url": ("The node's relay keeps its URL.", HOME),
    # These come after the last link.
    "node.runtime.threads:Threads.close": ("The last state is saved after the last job.", STOP),
    "node.rounds.masked.driver:MaskedDriver.close": ("The last state is saved after the last job.", STOP),
    "monitoring.activity:reminding": ("Its thread ends after at most one line of the log.", STOP),
    "monitoring.home_server:HomeServer.stop": ("It removes the admin address.", STOP),
    **dict.fromkeys(
        (
            "node.runtime.event_loop:NodeRuntime._shut_down",
            "node.runtime.event_loop:NodeRuntime._save_history",
            "node.endings.last_status:LastStatus.save",
            "node.runtime.fault_log:FaultLog.save_scores_job",
            "node.runtime.tally:RunCounts.save",
            "storage.json_records:write_json",
            "storage.checkpoint:Outbox._files",
            "storage.checkpoint:Outbox.flush",
            "storage.checkpoint:_write_sealed",
            "storage.checkpoint:save_checkpoint",
            "storage.journal:Journal._replaced",
            "storage.journal:Journal.close",
            "storage.journal:Journal.rewrite",
            "storage.recent_signatures:RecentSignatures.close",
            "storage.signer:DurableSigner.close",
            "storage.witness:Witness.close",
            "storage.witness:Witness.remove",
        ),
        ("The node saves its last state, and closes its files.", STOP),
    ),
}
"""For each function that blocks the loop, why it does, and what bounds its wait."""

BETWEEN_RUNS = {
    "node.membership.set_driver:SetDriver.move": ("The home enters another run of its set.", STOP),
}
"""These functions may block in any way, with all that they call. They come when a node has ended."""


def require_listed(found):
    unlisted = [f"{caller} calls {sorted(calls)}" for caller, calls in found.items() if caller not in BLOCKING]
    assert not unlisted, "\n".join(["Move each call into a thread, or list it with its reason and bound:", *unlisted])


def test_source_has_only_the_listed_blocking_calls():
    require_listed(in_the_source(BETWEEN_RUNS))


def test_each_listed_function_exists():
    places = [caller.split(":") for caller in BLOCKING | BETWEEN_RUNS]
    assert [name for module, name in places if name not in functions_of(f"p2pnode.{module}")[0]] == []


async def ask_for_each_page(home):
    while not home.admin.exists():
        await asyncio.sleep(0.01)
    async with aiohttp.ClientSession() as session:
        for path in ("", "status", "metrics", "history", "readyz"):
            async with session.get(f"http://{home.admin.read_text().strip()}/{path}") as answer:
                await answer.read()


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_running_nodes_make_only_the_listed_blocking_calls(tmp_path, recipe):
    _, homes = found_network(tmp_path, 2, steps=2, recipe={"name": recipe}, record=True)
    first, second = (build_node(home, open_log(home.log, home.path.name, "people")) for home in homes)

    async def run():
        waiting = asyncio.create_task(run_all(first))
        await ask_for_each_page(homes[0])
        return [*await run_all(second), *await waiting]

    with observed() as found:
        assert all(uvloop.run(run()))
    assert "fsync" in found["node.runtime.event_loop:NodeRuntime._save_history"], "the profiler sees nothing"
    require_listed(found)
