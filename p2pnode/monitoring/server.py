"""The node's admin server, on localhost by default.

`/` is a status page, `/status` its data, `/history` past steps, and `/metrics` is for Prometheus. `/healthz` answers
while the node lives: restart it otherwise. `/readyz` answers 503 with a reason while the node lags behind a quorum of
its peers.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import NoReturn

from aiohttp import web

from p2pnode.config.settings import split_address
from p2pnode.errors import LinkError
from p2pnode.monitoring.dashboard import add_page, since_of
from p2pnode.monitoring.host_check import check_host_header
from p2pnode.monitoring.metrics import render_metrics
from p2pnode.outputs.status import StatusJson
from p2pnode.system.json_text import dump_json

_SHUTDOWN_S = 0.5
"""Limit for answers in progress when the server stops; it may apply twice."""

CONNECTIONS_MAX = 64
"""A further connection closes the oldest one, so that clients which stall cannot use up the node's descriptors."""


class AdminServer:
    """Serves a node's status.

    Args:
        address: host:port to listen on; port 0 picks a free one.
        status: returns the node's present status.
        not_ready_reason: None if the node is ready.
        history: returns the history from a step on, as JSON values. Called in a thread.
        names: further host names of the node; see `host_check`.
    """

    def __init__(
        self,
        address: str,
        status: Callable[[], StatusJson],
        not_ready_reason: Callable[[], str | None] = lambda: None,
        history: Callable[[int], Mapping[str, object]] = lambda since: {},
        names: Collection[str] = (),
    ) -> None:
        self.address = address
        self._history = history
        self._status = status
        self._not_ready_reason = not_ready_reason
        self._names = names
        self._runner: web.AppRunner | None = None
        self._listener: asyncio.Server | None = None

    async def start(self) -> None:
        """Listen, and set `address` to the actual port.

        Raises:
            LinkError: if the address is not available.
        """
        host, port = split_address(self.address)
        app = web.Application(middlewares=[check_host_header([host, *self._names])])
        add_page(app, self._last)
        app.router.add_get("/status", self._get_status)
        app.router.add_get("/metrics", self._get_metrics)
        app.router.add_get("/history", self._get_history)
        app.router.add_get("/healthz", self._get_health)
        app.router.add_get("/readyz", self._get_readiness)
        self._runner = web.AppRunner(
            app, access_log=None, handle_signals=False, handler_cancellation=True, shutdown_timeout=_SHUTDOWN_S
        )
        await self._runner.setup()
        try:
            loop = asyncio.get_running_loop()
            self._listener = await loop.create_server(self._accept, host, port, backlog=CONNECTIONS_MAX)
        except OSError as error:
            raise LinkError(
                f"cannot listen on {self.address}: {error.strerror}", remedy="free it, or change `admin`"
            ) from error
        self.address = f"{self.address.rpartition(':')[0]}:{self._listener.sockets[0].getsockname()[1]}"

    def _accept(self) -> web.RequestHandler:
        assert self._runner is not None
        assert self._runner.server is not None
        asyncio.get_running_loop().call_soon(_close_oldest, self._runner.server)
        return self._runner.server()

    async def stop(self) -> None:
        if self._listener is not None:
            self._listener.close()
        if self._runner is not None:
            await self._runner.cleanup()
        # aiohttp caches its handlers for ever. Through these functions it would keep the node, with all its vectors.
        self._status, self._history, self._not_ready_reason = _unavailable, lambda _: {}, lambda: "stopped"

    async def _get_status(self, request: web.Request) -> web.Response:
        return web.json_response(self._page() if "headlines" in request.query else self._status(), dumps=dump_json)

    def _page(self) -> Mapping[str, object]:
        from p2pnode.monitoring.situation.page import page_of  # Only the page needs it.

        return page_of(self._status())

    def _page_history(self, since: int) -> Mapping[str, object]:
        from p2pnode.monitoring.situation.page import with_table

        return with_table(self._history(since))

    async def _last(self) -> Mapping[str, object]:
        return {"status": self._page(), "histories": [await asyncio.to_thread(self._page_history, 0)]}

    async def _get_metrics(self, request: web.Request) -> web.Response:
        status, accept = self._status(), request.headers.get("Accept", "")
        # In a thread: with hundreds of members it takes tens of milliseconds.
        body, media_type = await asyncio.to_thread(render_metrics, status, accept)
        return web.Response(body=body, headers={"Content-Type": media_type})

    async def _get_history(self, request: web.Request) -> web.Response:
        # In a thread: the full history of a hundred members takes some 90 ms.
        since, history = since_of(request), self._page_history if "table" in request.query else self._history
        text = await asyncio.to_thread(lambda: dump_json(history(since)))
        return web.json_response(text=text)

    async def _get_health(self, _: web.Request) -> web.Response:
        return web.json_response({"healthy": True})

    async def _get_readiness(self, _: web.Request) -> web.Response:
        reason = self._not_ready_reason()
        return web.json_response({"ready": reason is None, "reason": reason}, status=503 if reason else 200)


def _close_oldest(server: web.Server) -> None:
    transports = [each.transport for each in server.connections if each.transport is not None]
    for transport in transports[:-CONNECTIONS_MAX]:
        transport.abort()


def _unavailable() -> NoReturn:
    raise web.HTTPServiceUnavailable
