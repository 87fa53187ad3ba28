"""Serves the dashboard of a node that does not run, from its last status and its stored history."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from aiohttp import web

from p2pnode.cli.console import print_status
from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.legacy.keys import present_history
from p2pnode.monitoring.client import node_status, query_node
from p2pnode.monitoring.server import AdminServer
from p2pnode.node.endings.last_status import LastStatus, last_known
from p2pnode.outputs.status import StatusJson
from p2pnode.storage.homes.run_files import about

_TIMEOUT_S = 2.0
"""The page waits twice as long."""


def last_known_server(home: Home) -> AdminServer:
    """Returns a server on a free port of localhost. While the node runs again, it passes the node's answers on.

    It takes neither the node's address nor its file `admin`, so no health check mistakes it for the node.
    """

    def known() -> tuple[StatusJson, LastStatus]:
        if (found := last_known(home)) is None:
            raise web.HTTPServiceUnavailable
        return found

    def latest() -> StatusJson:
        with suppress(P2PNodeError):
            return node_status(home, _TIMEOUT_S)
        return known()[0]

    def history(since: int) -> Mapping[str, object]:
        with suppress(P2PNodeError):
            return query_node(home, f"/history?since={since}", _TIMEOUT_S)
        (status, last), stored = known(), about(home.history)
        stored = present_history(stored) if "steps" in stored else {}
        members = [one["name"] for one in status["account"]["members"]]
        # A node that dies early has saved no history. One that dies later has saved it without proofs and scores.
        none = {"name": status["name"], "members": members, "exchanges": [], "revised": 0}
        kept = {key: [one for one in stored.get(key, ()) if one["step"] >= since] for key in ("steps", "measured")}
        return {**none, **stored, **kept, "evidence": status["proofs"], "scores": last.beyond["scores"]}

    return AdminServer("127.0.0.1:0", latest, lambda: "the node does not run", history)


def serve_last_known(home: Home) -> None:
    """Prints the address of the dashboard, and serves it until Ctrl-C."""

    async def serve(server: AdminServer) -> None:
        try:
            await server.start()
            print(f"http://{server.address}/", flush=True)
            print_status("[yellow]stopped[/]", "the node does not run. This shows its last known state until Ctrl-C")
            await asyncio.Event().wait()
        finally:
            await server.stop()

    with suppress(KeyboardInterrupt):
        asyncio.run(serve(last_known_server(home)))
