"""Serves the node's status page: static files, with a policy that lets the browser contact only this node.

The page is read-only. It shows text from peers, such as their names, only as text.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from importlib.metadata import distribution
from pathlib import Path

from aiohttp import web

from p2pnode.system.json_text import dump_json

ASSETS = Path(__file__).parent / "assets"

FILES = {
    "/": ("index.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/draw.js": ("draw.js", "text/javascript"),
    "/scores.js": ("scores.js", "text/javascript"),
    "/page.js": ("page.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
"""Path → file and media type."""

_DIGITS_MAX = 18

_WAITING_MAX = 4
"""So many pages may wait for the last answer. A browser opens only six connections to one server."""

HEADERS = {
    # Plotly needs inline styles, and draws heat maps as images.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; connect-src 'self'; style-src 'self' "
    "'unsafe-inline'; img-src 'self' data: blob:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


def add_page(app: web.Application, last: Callable[[], Awaitable[Mapping[str, object]]]) -> None:
    """Adds the page's routes. The app's runner must cancel the handler of a client that has left.

    `/last` answers with `last` when the server stops. A run may end between two polls of a page, and a browser polls
    rarely for a hidden tab. So the page keeps this request open, and gets the final status and histories by it.
    """
    stops, waiting = asyncio.Event(), asyncio.Semaphore(_WAITING_MAX)

    async def stop(_: web.Application) -> None:
        stops.set()

    async def answer(_: web.Request) -> web.Response:
        if waiting.locked():
            return web.json_response(None)
        async with waiting:
            await stops.wait()
        return web.json_response(text=await asyncio.to_thread(dump_json, await last()))

    app.on_shutdown.append(stop)
    app.router.add_get("/last", answer)
    for path, (name, kind) in FILES.items():
        app.router.add_get(path, partial(_send, ASSETS / name, kind))
    app.router.add_get("/plotly.js", _send_plotly)


def since_of(request: web.Request) -> int:
    """The step of `?since=STEP`, 0 by default.

    Raises:
        HTTPBadRequest: if it is not a step.
    """
    text = request.query.get("since", "0")
    if not (text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX):
        raise web.HTTPBadRequest(text="since: not a step. Remedy: write ?since=STEP, from 0\n")
    return int(text)


def plotly_file() -> Path:
    """The JavaScript file of the installed plotly package."""
    return Path(str(distribution("plotly").locate_file("plotly/package_data/plotly.min.js")))


async def _send(file: Path, kind: str, _: web.Request) -> web.FileResponse:
    response = web.FileResponse(file, headers=HEADERS)
    response.content_type, response.charset = kind, "utf-8"
    return response


async def _send_plotly(request: web.Request) -> web.FileResponse:
    return await _send(plotly_file(), "text/javascript", request)
