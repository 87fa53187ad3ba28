"""Queries a running node's admin server."""

import http.client
import json
import urllib.error
import urllib.request
from collections import deque
from contextlib import suppress

from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.outputs.status import StatusJson, as_status
from p2pnode.system.access import require_access
from p2pnode.system.user_text import quoted

_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""Uses no proxy, whatever the environment says: the node is on this machine."""

TIMEOUT_S = 5.0
"""A running node answers within milliseconds."""


class NodeNotRunning(P2PNodeError):
    """No process runs the home's node. Any other failure to answer may pass by itself."""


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
    require_access(home.admin, code="file.unreadable", private=True)
    if not home.path.is_dir():
        raise P2PNodeError(
            f"no node answers for {home.path}: no such folder", remedy="name the home of a node", code="home.not-found"
        )
    try:
        address = home.admin.read_text(encoding="utf-8").strip()
        with _OPENER.open(f"http://{address}{path}", timeout=timeout_s) as answer:
            found: dict[str, object] = json.load(answer)
    except urllib.error.HTTPError as error:
        found = json.load(error)
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise _silence(home, error.reason if isinstance(error, urllib.error.URLError) else error) from error
    return found


def _silence(home: Home, cause: object) -> P2PNodeError:
    """Explains why no node has answered. The home's lock tells a node that is stuck from one that has ended."""
    process, listens = home.lock_owner_pid(), not isinstance(cause, FileNotFoundError)
    code = "node.no-answer" if listens else "node.not-running"
    if process is None and not isinstance(cause, TimeoutError):
        text = f"no node answers for {home.path} ({cause})" if listens else f"no node runs for {home.path}"
        remedy = (
            f"unless `p2pnode runs {quoted(home.path)}` says that it has finished, start it with "
            f"`p2pnode run {quoted(home.path)}`"
        )
        return NodeNotRunning(text, remedy=remedy, code=code)
    if isinstance(cause, TimeoutError):
        return P2PNodeError(
            f"the node of {home.path} runs as process {process or '?'}, but does not answer in time",
            remedy="if Ctrl-Z or SIGSTOP has suspended it, resume it by `fg` or SIGCONT. Else check its machine",
            code=code,
        )
    return P2PNodeError(
        f"no node answers for {home.path}: its process {process} is starting or stopping{_last_stage(home)}",
        remedy=f"wait, or see {home.log}",
        code=code,
    )


def _last_stage(home: Home) -> str:
    """Returns what the log's last line says about a slow start or stop, as the end of a sentence."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        if home.log.is_file():
            with home.log.open("rb") as file:
                last = json.loads(deque(file, maxlen=1)[0])
            if last["event"] == "still stopping":
                return f": {last['reason']}"
            return f", and {last['doing']}" + (f"; held up by {last['held_up_by']}" if "held_up_by" in last else "")
    return ""
