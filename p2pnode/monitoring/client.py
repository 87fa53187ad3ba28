"""Queries a running node's admin server."""

import http.client
import json
import urllib.error
import urllib.request

from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.outputs.status import StatusJson, as_status

_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""Uses no proxy, whatever the environment says: the node is on this machine."""

TIMEOUT_S = 5.0
"""A running node answers within milliseconds."""


def node_status(home: Home, timeout_s: float = TIMEOUT_S) -> StatusJson:
    """Returns the status of the home's running node.

    Raises:
        P2PNodeError: if no node answers.
    """
    return as_status(query_node(home, "/status", timeout_s))


def query_node(home: Home, path: str, timeout_s: float = TIMEOUT_S) -> dict[str, object]:
    """The node's answer to a path such as `/status`. `/readyz` may answer that it is not ready.

    Raises:
        P2PNodeError: if no node answers.
    """
    if not home.path.is_dir():
        raise P2PNodeError(
            f"no node answers for {home.path}: no such folder", remedy="name the home of a node", code="home.not-found"
        )
    remedy = f"unless `p2pnode runs {home.path}` says that it has finished, start it with `p2pnode run {home.path}`"
    try:
        address = home.admin.read_text(encoding="utf-8").strip()
        with _OPENER.open(f"http://{address}{path}", timeout=timeout_s) as answer:
            found: dict[str, object] = json.load(answer)
    except urllib.error.HTTPError as error:
        found = json.load(error)
    except FileNotFoundError as error:
        raise P2PNodeError(
            f"no node runs for {home.path}, or it is still starting", remedy=remedy, code="node.not-running"
        ) from error
    except (OSError, ValueError, http.client.HTTPException) as error:
        cause = error.reason if isinstance(error, urllib.error.URLError) else error
        raise P2PNodeError(
            f"no node answers for {home.path} ({cause})", remedy=remedy, code="node.no-answer"
        ) from error
    return found
