"""Keeps the admin server of a finished node up, for supervisors that restart every process that exits."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from p2pnode.config.home import Home
from p2pnode.config.node_config import NodeConfig
from p2pnode.errors import disk_errors
from p2pnode.monitoring.server import AdminServer


async def serve_finished(
    home: Home,
    config: NodeConfig,
    status: dict[str, Any],
    history: Callable[[int], dict[str, Any]],
    stopped: asyncio.Event,
    failure: str | None,
) -> None:
    """Answer probes, and show the node's last status, until `stopped` is set. After a failure it is not ready."""
    server = AdminServer(
        config.admin, lambda: status, lambda: failure, history, names=[config.name, *config.allowed_hosts]
    )
    try:
        await server.start()
        with disk_errors(home.admin):
            home.admin.write_text(server.address + "\n")
        await stopped.wait()
    finally:
        await server.stop()
        with suppress(OSError):
            home.admin.unlink()
