"""Serves the node's status page: static files, with a policy that lets the browser contact only this node.

The page is read-only. It shows text from peers, such as their names, only as text.
"""

from functools import partial
from importlib.metadata import distribution
from pathlib import Path

from aiohttp import web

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

HEADERS = {
    # Plotly needs inline styles, and draws heat maps as images.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; connect-src 'self'; style-src 'self' "
    "'unsafe-inline'; img-src 'self' data: blob:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


def add_page(app: web.Application) -> None:
    """Add the page's routes."""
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
