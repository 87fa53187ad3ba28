"""The dashboard asks the testnet's nodes and nobody else, and answers no other host's page."""

import asyncio
import json

import aiohttp
import pytest

from p2pnode.config.site.home import Home
from p2pnode.monitoring.server import AdminServer
from p2pnode.testbed.testnet.dashboard import TestnetDashboard
from p2pnode.testbed.testnet.provider import NodeView

STORED = {"steps": [{"step": 1}, {"step": 2}], "measured": [{"step": 2}, {"step": 3}]}


def get(tmp_path, path, *, running=False, stored=None, host=None):
    """(status, text) of the dashboard's answer, in a testnet of node0 only."""
    home = Home(tmp_path / "node0")
    home.path.mkdir(exist_ok=True)
    if stored is not None:
        home.history.write_text(stored)

    async def work():
        node = AdminServer("127.0.0.1:0", dict, lambda: None, lambda since: {"running since": since})
        await node.start()
        if running:
            home.admin.write_text(node.address + "\n")
        async with (
            TestnetDashboard([NodeView("node0", home, honest=True)]) as net,
            aiohttp.request("GET", net.address + path, headers={"Host": host} if host else None) as answer,
        ):
            found = answer.status, await answer.text()
        await node.stop()
        return found

    return asyncio.run(work())


def test_history_comes_from_the_running_node_and_else_from_its_home(tmp_path):
    status, text = get(tmp_path, "history?node=node0&since=2", stored=json.dumps(STORED))
    assert (status, json.loads(text)) == (200, {"steps": [{"step": 2}], "measured": [{"step": 2}, {"step": 3}]})
    assert json.loads(get(tmp_path, "history?node=node0&since=7", running=True)[1]) == {"running since": 7}


@pytest.mark.parametrize("stored", [None, "{", '["steps"]'])
def test_missing_or_damaged_history_is_reported(tmp_path, stored):
    assert get(tmp_path, "history?node=node0", stored=stored)[0] == 503


@pytest.mark.parametrize("name", ["", "node1", "../node0", "127.0.0.1:80/x?"])
def test_only_nodes_of_the_testnet_are_asked(tmp_path, name):
    assert get(tmp_path, f"history?node={name}", running=True)[0] == 404


@pytest.mark.parametrize("path", ["", "status", "history?node=node0"])
def test_page_of_another_host_is_refused(tmp_path, path):
    assert get(tmp_path, path, running=True, host="evil.example")[0] == 421
    assert get(tmp_path, path, running=True, host="localhost")[0] == 200


@pytest.mark.parametrize("since", ["-1", "x", "", "1.5", "²", "9" * 5000])
def test_wrong_step_is_refused_with_a_remedy(tmp_path, since):
    status, text = get(tmp_path, f"history?node=node0&since={since}", running=True)
    assert (status, "Remedy" in text) == (400, True)


def test_seconds_begin_anew_with_each_run_of_a_set_so_that_the_page_drops_its_curves(tmp_path):
    nodes = [NodeView(name, Home(tmp_path / name), honest=True, runs=3) for name in ("node0", "node1")]
    dashboard, seconds = TestnetDashboard(nodes), []
    for node in nodes:
        node.run = 1
        seconds.append(json.loads(asyncio.run(dashboard._status(None)).text)["seconds"])
    assert seconds[0] > seconds[1] == 0
