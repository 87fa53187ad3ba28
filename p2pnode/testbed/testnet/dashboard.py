"""The page of a whole testnet, on loopback: it shows what this process learns from all nodes."""

import json
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Self

import aiohttp
from aiohttp import web

from p2pnode.errors import P2PNodeError
from p2pnode.monitoring.dashboard import add_page, since_of
from p2pnode.monitoring.headlines import STALL_S, HeadlineJson, Observation, headlines
from p2pnode.monitoring.host_check import check_host_header
from p2pnode.monitoring.situation.page import shown, state_of, with_table
from p2pnode.node.endings.last_status import LastStatus, last_known
from p2pnode.node.endings.record import read_record
from p2pnode.outputs.history import HistoryJson, as_history
from p2pnode.outputs.status import StatusJson
from p2pnode.system.json_text import dump_json
from p2pnode.testbed.testnet.provider import NodeView

_NODE_TIMEOUT_S = 2.0
"""Limit for a node's answer; the page asks again a second later."""

_SHUTDOWN_S = 2.0
"""Limit for answers in progress when the testnet ends. The last one has the histories of all nodes."""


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
        add_page(app, self._last)
        app.router.add_get("/status", self._status)
        app.router.add_get("/history", self._history)
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_NODE_TIMEOUT_S))
        self._runner = web.AppRunner(
            app, access_log=None, handle_signals=False, handler_cancellation=True, shutdown_timeout=_SHUTDOWN_S
        )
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
        return web.json_response(self._page(), dumps=dump_json)

    async def _last(self) -> dict[str, object]:
        stored = (_stored_history(node, 0) for node in self._nodes if node.honest)
        return {"status": self._page(), "histories": [with_table(history) for history in stored if history]}

    def _page(self) -> dict[str, object]:
        now = time.monotonic()
        if (run := min((node.run for node in self._nodes if node.exit is None), default=0)) > self._run:
            self._began, self._run = now, run  # The page drops its curves when the seconds begin anew.
        seen = [_observation(node) for node in self._nodes]
        nodes: list[dict[str, Any]] = [
            {
                "name": node.name,
                "honest": node.honest,
                "is_current": one.finished or (node.exit is None and one.silent_s < STALL_S),
                "silent": round(one.silent_s, 3) if node.exit is None and not one.finished else 0,
                "status": one.status or {},
                "shown": one.status and shown(one.status),
            }
            for node, one in zip(self._nodes, seen, strict=True)
        ]
        honest = [one for node, one in zip(self._nodes, seen, strict=True) if node.honest]
        first = _headlines(honest, self._nodes)
        return {"headlines": first, "state": state_of(honest), "nodes": nodes, "seconds": now - self._began}

    async def _history(self, request: web.Request) -> web.Response:
        since, name = since_of(request), request.query.get("node", "")
        node = next((node for node in self._nodes if node.name == name), None)
        if node is None:
            raise web.HTTPNotFound(text="node: no such node. Remedy: write ?node=NAME with a name from /status\n")
        history = await self._fetch_history(node, since) or _stored_history(node, since)
        if history is None:
            raise web.HTTPServiceUnavailable(text=f"{name} does not answer, and stored no history\n")
        return web.json_response(with_table(history) if "table" in request.query else history, dumps=dump_json)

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
    return _headlines([_observation(node) for node in nodes if node.honest], nodes)


def _headlines(honest: Sequence[Observation], nodes: Sequence[NodeView]) -> list[HeadlineJson]:
    if not all(one.is_stopped for one in honest):  # The network goes on, so a stopped node's account is outdated.
        honest = [replace(one, account=None) if one.is_stopped else one for one in honest]
    return headlines(honest, "nodes" if len(honest) == len(nodes) else "honest nodes")


def _observation(node: NodeView) -> Observation:
    silent_s = time.monotonic() - node.heard_at
    has_result = node.latest is not None and silent_s >= STALL_S and read_record(node.home).has_result
    ended = node.over or has_result
    status = _last_status(node, silent_s) if node.exit is not None or has_result else node.latest
    return Observation(node.name) if status is None else Observation.of(status, silent_s, node.home, ended=ended)


def _last_status(node: NodeView, silent_s: float) -> StatusJson | None:
    """Returns what `p2pnode status` shows of a node that has ended. The last poll may be newer than the home's file."""
    polled = None if node.latest is None else LastStatus(time.time() - silent_s, node.latest, {})
    with suppress(P2PNodeError):
        if (stored := last_known(node.home)) is not None and (polled is None or stored[1].at >= polled.at):
            return stored[0]
        return None if polled is None else polled.marked(read_record(node.home))
    return node.latest


def _stored_history(node: NodeView, since: int) -> HistoryJson | None:
    try:
        history = as_history(json.loads(node.home.history.read_text(encoding="utf-8")))
        steps = [step for step in history["steps"] if step["step"] >= since]
        measured = [evaluation for evaluation in history["measured"] if evaluation["step"] >= since]
    except OSError, ValueError, TypeError, KeyError:
        return None
    return {**history, "steps": steps, "measured": measured}
