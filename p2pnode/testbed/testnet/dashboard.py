"""The page of a whole testnet, on loopback: it shows what this process learns from all nodes."""

import json
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Self

import aiohttp
from aiohttp import web

from p2pnode.monitoring.dashboard import add_page, since_of
from p2pnode.monitoring.headlines import STALL_S, HeadlineJson, Observation, headlines
from p2pnode.monitoring.host_check import check_host_header
from p2pnode.monitoring.members.words import account_in, table_of
from p2pnode.node.endings.record import read_record
from p2pnode.outputs.history import HistoryJson, as_history
from p2pnode.system.json_text import dump_json
from p2pnode.testbed.testnet.provider import NodeView

_NODE_TIMEOUT_S = 2.0
"""Limit for a node's answer; the page asks again a second later."""

_SHUTDOWN_S = 0.5


class TestnetDashboard:
    """Serves the page while a testnet runs.

    `/status` has the honest nodes' headlines, and the latest status of each node with its age in seconds.
    `/history?node=NAME` has what that node recorded: from the node itself, or from its home after it ended. It reaches
    no other address. In a set, both are of the present run.

    Args:
        nodes: the list that the testnet updates.
    """

    def __init__(self, nodes: list[NodeView]) -> None:
        self.address = ""
        self._nodes = nodes
        self._began, self._run = time.monotonic(), 0
        self._runner: web.AppRunner | None = None
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        app = web.Application(middlewares=[check_host_header(())])
        add_page(app)
        app.router.add_get("/status", self._status)
        app.router.add_get("/history", self._history)
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_NODE_TIMEOUT_S))
        self._runner = web.AppRunner(app, access_log=None, handle_signals=False, shutdown_timeout=_SHUTDOWN_S)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.address = f"http://127.0.0.1:{self._runner.addresses[0][1]}/"
        return self

    async def __aexit__(self, *error: object) -> None:
        assert self._session is not None
        assert self._runner is not None
        await self._session.close()
        await self._runner.cleanup()

    async def _status(self, _: web.Request) -> web.Response:
        now = time.monotonic()
        if (run := min((node.run for node in self._nodes if node.exit is None), default=0)) > self._run:
            self._began, self._run = now, run  # The page drops its curves when the seconds begin anew.
        nodes = [
            {
                "name": node.name,
                "honest": node.honest,
                "exit": node.exit,
                "silent": round(now - node.heard_at, 3),
                "status": node.status,
                "account_table": table_of(account_in(node.result or node.status)),
            }
            for node in self._nodes
        ]
        first = headlines_of(self._nodes)
        return web.json_response({"headlines": first, "nodes": nodes, "seconds": now - self._began}, dumps=dump_json)

    async def _history(self, request: web.Request) -> web.Response:
        since, name = since_of(request), request.query.get("node", "")
        node = next((node for node in self._nodes if node.name == name), None)
        if node is None:
            raise web.HTTPNotFound(text="node: no such node. Remedy: write ?node=NAME with a name from /status\n")
        history = await self._fetch_history(node, since) or _stored_history(node, since)
        if history is None:
            raise web.HTTPServiceUnavailable(text=f"{name} does not answer, and stored no history\n")
        return web.json_response(history, dumps=dump_json)

    async def _fetch_history(self, node: NodeView, since: int) -> HistoryJson | None:
        assert self._session is not None
        try:
            async with self._session.get(node.url("history"), params={"since": since}) as answer:
                history = as_history(await answer.json())
        except OSError, aiohttp.ClientError, TimeoutError, ValueError:
            return None
        return history


def headlines_of(nodes: Sequence[NodeView]) -> list[HeadlineJson]:
    """Returns the headlines of a running testnet, by what its honest nodes report."""
    return headlines([_observation(node) for node in nodes])


def _observation(node: NodeView) -> Observation:
    if node.latest is None or not node.honest:
        return Observation(node.name)
    silent_s = time.monotonic() - node.heard_at
    ended = node.over or (silent_s >= STALL_S and read_record(node.home).has_result)
    seen = Observation.of(node.latest, silent_s, node.home, ended=ended)
    if node.result is None:
        return seen
    return replace(seen, finished=True, failure=node.result.get("failure"), account=node.result.get("account"))


def _stored_history(node: NodeView, since: int) -> HistoryJson | None:
    try:
        history = as_history(json.loads(node.home.history.read_text(encoding="utf-8")))
        steps = [step for step in history["steps"] if step["step"] >= since]
        measured = [evaluation for evaluation in history["measured"] if evaluation["step"] >= since]
    except OSError, ValueError, TypeError, KeyError:
        return None
    return {**history, "steps": steps, "measured": measured}
