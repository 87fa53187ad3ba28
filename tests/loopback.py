"""Small real networks on loopback, and helpers to wait for them."""

import asyncio
import time
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from p2pnode.testbed.testnet.testnet import free_ports

PATIENCE_S = 120.0
"""Only a failing test waits so long."""

SETTINGS = {"device": "cpu", "threads": 1, "reconnect_s": 0.2, "shutdown_grace_s": 10.0, "start_wait_s": 0.0}
"""Default settings of nodes. Only a CPU computes vectors that are equal to the last bit."""


def found_network(
    folder: Path,
    nodes: int,
    f: int = 0,
    *,
    steps=6,
    recipe=None,
    vectors="tls",
    training=None,
    start=None,
    scoring=None,
    **settings,
) -> tuple[Genesis, list[Home]]:
    """Make a network on free ports that learns digits, or the task with these training values and start."""
    settings = {**SETTINGS, **settings}
    members = [MemberSpec(f"node{i}", f"127.0.0.1:{port}", settings) for i, port in enumerate(free_ports(nodes))]
    learning = {"steps": steps, "local_batch": 16, "momentum": 0.9, "lr": 0.05, **(training or {"task": "digits"})}
    values = {
        "f": f,
        "recipe": recipe or {},
        "vectors": vectors,
        "training": learning,
        **(scoring or {}),
    }
    genesis = create_network(folder, members, values, start)
    return genesis, [Home(folder / member.name) for member in members]


async def until(true, what: str = "", seconds: float = PATIENCE_S) -> None:
    """Wait until `true()`; fail after `seconds`."""
    deadline = time.monotonic() + seconds
    while not true():
        assert time.monotonic() < deadline, f"not within {seconds:g} s: {what}"
        await asyncio.sleep(0.01)


class LogBook:
    """A log that keeps (event, details) in order."""

    def __init__(self):
        self.events = []

    def _write(self, event, **details):
        self.events.append((event, details))

    debug = info = warning = error = exception = _write

    def of(self, event):
        return [details for logged, details in self.events if logged == event]
