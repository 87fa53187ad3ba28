"""Status, alerts and dashboard tell the truth about real nodes of both engines."""

import asyncio
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import aiohttp
import pytest
import uvloop
from prometheus_client.parser import text_string_to_metric_families

from p2pnode.node.runtime import event_loop, status
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.browser import chromium, tab
from tests.loopback import found_network, until
from tests.prometheus import EVERY, assert_alerts
from tests.running_nodes import make

pytestmark = pytest.mark.long


of_both_engines = pytest.mark.parametrize("recipe", ["trimmed", "consensus"])


@asynccontextmanager
async def running(folder, recipe, attack=None, *, patience=0.3, started=5, steps=100_000, **values):
    """Five members, of which the last runs the attack."""
    recipe = {"name": recipe, "local_steps": 1, "patience": patience, **values}
    _, homes = found_network(folder, 5, 1, steps=steps, recipe=recipe, monitoring_time_share=0)
    tamper = None if attack is None else byzantine(homes[4], [attack], ["node4"]).tamper
    nodes = [make(home, tamper if home is homes[4] else None) for home in homes[:started]]
    runs = [asyncio.create_task(node.run()) for node in nodes]
    try:
        await until(lambda: all(len(node.core.connected) == started - 1 for node in nodes), "links")
        yield nodes
    finally:
        for node in nodes:
            node.stop()
        await asyncio.gather(*runs)


async def steps_pass(node, count):
    goal = node.core.engine.position.step + count
    await until(lambda: node.core.engine.position.step >= goal, "steps")


def address(node):
    return f"http://{node.home.admin.read_text().strip()}/"


async def scrape(node):
    async with aiohttp.ClientSession() as session, session.get(address(node) + "metrics") as answer:
        return list(text_string_to_metric_families(await answer.text()))


def parts(node):
    waiting = node.status()["waiting"]
    return {} if waiting is None else {one["peer"]: one["missing_part"] for one in waiting["missing"]}


@of_both_engines
def test_connected_silent_member_fires_its_alerts_and_no_other_member_does(tmp_path, monkeypatch, recipe):
    """The nodes' clock jumps five minutes between two scrapes."""
    clock = SimpleNamespace(ahead=0, time=time.time, monotonic=lambda: time.monotonic() + clock.ahead)
    for module in (event_loop, status):
        monkeypatch.setattr(module, "time", clock)

    async def work():
        scrapes = []
        async with running(tmp_path, recipe, "silent", patience=0.05) as (node, *_):
            for _ in range(17):
                await steps_pass(node, 2)
                scrapes.append(await scrape(node))
                clock.ahead += 60 * EVERY
            return scrapes, node.status()

    scrapes, last = uvloop.run(work())
    assert "node4" in last["connected"]
    late = {"alertname": "P2PNodeMemberLate", "peer": "node4"}
    firing = {55: [], 65: [late], 80: [late, {"alertname": "P2PNodeFaultBudgetUsed"}]}
    assert_alerts(tmp_path, {"node0": scrapes}, firing, by=("alertname", "peer"))


@of_both_engines
@pytest.mark.parametrize(("attack", "part"), [("silent", "announcement"), ("slow-drip", "bytes")])
def test_status_names_the_part_that_a_member_withholds(tmp_path, recipe, attack, part):
    async def work():
        async with running(tmp_path, recipe, attack, patience=4.0) as (node, *_):
            await until(lambda: parts(node) == {"node4": part} and settled(node.status()), part)
            return node.status()

    def settled(status):
        return status["late"] and status["waiting"]["received"] >= 4  # the own certificate may come last

    found = uvloop.run(work())
    assert (found["phase"], found["waiting_for"]) == ("waiting", ["node4"])
    assert (found["waiting"]["received"], found["waiting"]["needed"]) == (4, 4)
    assert [one["peer"] for one in found["late"]] == ["node4"]


def test_status_names_the_leader_that_stalls(tmp_path):
    async def work():
        async with running(tmp_path, "consensus", "stall", patience=4.0) as (node, *_):
            await until(lambda: parts(node) == {"node4": "decision"} and node.status()["phase_seconds"] > 0.5)
            return node.status()

    assert uvloop.run(work())["late"] == [], "its update has arrived"


def test_without_a_quorum_only_the_absent_members_are_missing(tmp_path):
    async def work():
        async with running(tmp_path, "consensus", started=3) as (node, *_):
            await until(lambda: parts(node) == {"node3": "state", "node4": "state"}, "the vouches")
            return node.status(), node._status.not_ready_reason()

    found, reason = uvloop.run(work())
    assert (found["waiting"]["received"], found["waiting"]["needed"], found["late"]) == (3, 4, [])
    assert reason == "3 of 4 members that are waited for are here"


@pytest.mark.nightly
@of_both_engines
def test_dashboard_shows_the_silent_member_as_late(tmp_path, recipe):
    async def work(browser):
        async with running(tmp_path / "homes", recipe, "silent", patience=0.2) as (node, *_):
            await steps_pass(node, 4)
            async with tab(browser, address(node)) as page:
                await page.until("document.querySelector('#troubles')?.textContent.includes('node4, slot')")
                await page.until("document.querySelector('#peers').rows.length === 6")
                return await page.js("document.querySelector('#peers').rows[5].innerText"), page.errors

    with chromium(tmp_path) as browser:
        row, errors = uvloop.run(work(browser))
    assert "silent" in row
    assert "0 % (0 %)" in row
    assert errors == []
