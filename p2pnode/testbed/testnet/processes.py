"""Nodes as processes on loopback."""

import os
import resource
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import ClassVar

from p2pnode.node.membership.network_creation import MemberSpec
from p2pnode.testbed.testnet.perturbations import Kind
from p2pnode.testbed.testnet.provider import NodeView, Provider, TestnetFailed, free_ports

FULL_BYTES = 16 * 2**10
"""Largest file on a full disk: smaller than a vector, larger than the node's log lines."""

_DISK_FAULTS: tuple[Kind, ...] = ("full",) if hasattr(resource, "prlimit") else ()
"""Only Linux can limit the files of another process."""


class ProcessProvider(Provider):
    """Runs each node as a process on loopback."""

    engine = "processes"
    faults: ClassVar[tuple[Kind, ...]] = ("kill", "restart", "pause", "power-cut", *_DISK_FAULTS, "liar")

    def __exit__(self, *error: object) -> None:
        """The fork server has ended every process."""

    def place(self, nodes: Sequence[NodeView], settings: Mapping[str, object]) -> list[MemberSpec]:
        ports = [f"127.0.0.1:{port}" for port in free_ports(2 * len(nodes))]
        return [
            MemberSpec(node.name, address, {**settings, "admin": admin})
            for node, address, admin in zip(nodes, ports[::2], ports[1::2], strict=True)
        ]

    def fill_disk(self, node: NodeView) -> None:
        _, hard = resource.prlimit(_pid(node), resource.RLIMIT_FSIZE)
        resource.prlimit(_pid(node), resource.RLIMIT_FSIZE, (FULL_BYTES, hard))

    def signal(self, node: NodeView, number: signal.Signals) -> None:
        holder = node.home.lock_owner_pid() if node.script else None
        os.kill(_pid(node), number)
        if holder is not None and holder.isdecimal() and int(holder) != node.pid:  # torchrun or a shell started it
            with suppress(ProcessLookupError):
                os.kill(int(holder), number)


def _pid(node: NodeView) -> int:
    if node.pid is None:
        raise TestnetFailed(f"{node.name} does not run: see {node.home.path}", code="testnet.node-not-running")
    return node.pid
