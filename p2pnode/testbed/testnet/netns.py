"""Nodes in network namespaces of their own, joined by a bridge behind links with a chosen rate and delay.

Each host has an address and a full-duplex link to the bridge. This machine is on the bridge too, to ask the nodes for
their status. It needs Linux, `ip` and `tc`, and root.
"""

import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from itertools import permutations, product
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Self

from p2pnode.errors import ConfigError
from p2pnode.node.membership.network_creation import MemberSpec
from p2pnode.testbed.testnet.delay_relay import FASTEST_BYTES_PER_S, open_tap, start_relay
from p2pnode.testbed.testnet.processes import ProcessProvider
from p2pnode.testbed.testnet.provider import PORTS, NodeView, StartOrder, TestnetFailed, is_abandoned, run_tool

HOSTS_MAX = 250

LINK_DELAY_S_MAX = 0.3
"""One hop over a geostationary satellite. Two hosts are two links apart, and a connection must open within 10 s."""

_PREFIX = "p2pn"
"""Names of bridges, links and namespaces are this, and the id of the process that made them."""

_NEIGHBOURS_MAX = 512
"""The most addresses that the hosts may learn by ARP. By default, Linux keeps 1,024 for all namespaces together, and
drops the packets for further ones."""

_NAMESPACES = Path("/run/netns")

_BURST_S = 0.01
"""How long a link may exceed its rate: one tick of the slowest kernel clock."""

_BURST_BYTES_MIN = 64 * 1024
"""The largest packet that a kernel sends to a device."""

_QUEUE_S = 0.05
"""Length of the queue in front of a slow link; the link drops the rest, as a switch does."""

_PACKET_BYTES = 1500
"""Size of most packets in a bulk transfer."""


class NetnsProvider(ProcessProvider):
    """Runs each node as a process in a network namespace of its own.

    Args:
        count: number of hosts, at most `HOSTS_MAX`.
        megabits: rate of each link and direction, 10⁶ bits a second; None sets no limit.
        delay_s: one-way delay of each link, at most `LINK_DELAY_S_MAX`.

    Raises:
        ConfigError: if this system or user cannot make the hosts.
    """

    engine = "netns"
    faults = (*ProcessProvider.faults, "disconnect", "partition", "slow")

    def __init__(self, count: int, megabits: float | None = None, delay_s: float = 0.0) -> None:
        if count > HOSTS_MAX:
            raise ConfigError(
                f"{count} hosts: a network has room for {HOSTS_MAX}",
                remedy="use fewer nodes",
                code="testnet.too-many-hosts",
            )
        if delay_s > LINK_DELAY_S_MAX:
            raise ConfigError(
                f"--link-delay {delay_s * 1000:g}: the maximum is {LINK_DELAY_S_MAX * 1000:g} ms",
                remedy="choose a shorter delay",
                code="testnet.delay-too-long",
            )
        if shutil.which("ip") is None or shutil.which("tc") is None:
            raise ConfigError(
                "--engine netns needs Linux and iproute2",
                remedy="install it, or use --engine processes",
                code="testnet.no-iproute2",
            )
        if os.geteuid() != 0:
            raise ConfigError(
                "--engine netns needs root", remedy="use sudo, or --engine processes", code="testnet.needs-root"
            )
        self._count = count
        self._megabits = megabits
        self._delay_s = delay_s
        self._netem = False
        self._relay: subprocess.Popen[bytes] | None = None
        self._bridge = f"{_PREFIX}{os.getpid()}"
        self._network = f"10.{64 + (os.getpid() >> 8) % 64}.{os.getpid() % 256}"

    def __enter__(self) -> Self:
        _remove_abandoned()
        try:
            self._make()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        if self._relay is not None:
            self._relay.communicate()  # closes its standard input
            self._relay = None
        for host in range(self._count):
            run_tool(["ip", "netns", "del", self.namespace(host)], check=False)
            run_tool(["ip", "link", "del", self._port(host)], check=False)
        run_tool(["ip", "link", "del", self._bridge], check=False)

    @property
    def host(self) -> str:
        return f"{self._network}.254"

    def address(self, host: int) -> str:
        """The IPv4 address of a host."""
        return f"{self._network}.{host + 1}"

    def namespace(self, host: int) -> str:
        """The name that `enter` takes."""
        return f"{self._bridge}-{host}"

    def place(self, nodes: Sequence[NodeView], settings: Mapping[str, object]) -> list[MemberSpec]:
        return [
            MemberSpec(
                node.name,
                f"{self.address(host)}:{PORTS[0]}",
                {**settings, "admin": f"{self.address(host)}:{PORTS[1]}"},
            )
            for host, node in enumerate(nodes)
        ]

    def start(self, position: int, order: StartOrder) -> StartOrder:
        return {**order, "namespace": self.namespace(position)}

    def partition(self, *groups: Sequence[int]) -> None:
        self._block("add", groups)

    def heal(self, *groups: Sequence[int]) -> None:
        self._block("del", groups)

    def unplug(self, position: int) -> None:
        run_tool(["ip", "link", "set", self._port(position), "nomaster"])

    def plug(self, position: int) -> None:
        run_tool(["ip", "link", "set", self._port(position), "master", self._bridge])

    def slow(self, position: int, megabits: float | None) -> None:
        discipline = self._discipline(megabits or self._megabits)
        for namespace, device in (["-n", self.namespace(position)], "eth0"), ([], self._port(position)):
            if discipline is None:
                run_tool(["tc", *namespace, "qdisc", "del", "dev", device, "root"], check=False)
            else:
                run_tool(["tc", *namespace, "qdisc", "replace", "dev", device, "root", *discipline])

    def _discipline(self, megabits: float | None) -> list[str] | None:
        if self._netem:
            return _netem(self._delay_s, megabits)
        return _token_bucket(megabits) if megabits is not None else None

    def _block(self, action: str, groups: Sequence[Sequence[int]]) -> None:
        for one, other in permutations(groups, 2):
            for host, peer in product(one, other):
                run_tool(["ip", "-n", self.namespace(host), "route", action, "blackhole", f"{self.address(peer)}/32"])

    def _port(self, host: int) -> str:
        """The bridge's end of a host's link."""
        return f"{self._bridge}.{host}"

    def _make(self) -> None:
        run_tool(["ip", "link", "add", self._bridge, "type", "bridge"])
        run_tool(["ip", "address", "add", f"{self.host}/24", "dev", self._bridge])
        run_tool(["ip", "link", "set", self._bridge, "up"])
        self._netem = self._delay_s > 0 and _has_netem(self._bridge)
        for host in range(self._count):
            run_tool(["ip", "netns", "add", self.namespace(host)])
        if self._delay_s and not self._netem:
            self._link_by_relay()
        else:
            for host in range(self._count):
                host_end = ["peer", "name", "eth0", "netns", self.namespace(host)]
                run_tool(["ip", "link", "add", self._port(host), "type", "veth", *host_end])
        for host in range(self._count):
            name = self.namespace(host)
            run_tool(["ip", "link", "set", self._port(host), "master", self._bridge, "up"])
            run_tool(["ip", "-n", name, "address", "add", f"{self.address(host)}/24", "dev", "eth0"])
            run_tool(["ip", "-n", name, "link", "set", "eth0", "up"])
            run_tool(["ip", "-n", name, "link", "set", "lo", "up"])
            if self._discipline(self._megabits) is not None:
                self.slow(host, None)
        if self._count**2 > _NEIGHBOURS_MAX:
            self._introduce_hosts()

    def _introduce_hosts(self) -> None:
        """Tell each host the hardware addresses of all others. Such permanent entries count towards no limit."""
        hardware = [f"02:00:00:00:00:{host:02x}" for host in range(self._count)]
        for host, own in enumerate(hardware):
            with NamedTemporaryFile("w", encoding="ascii") as commands:
                print(f"link set eth0 address {own}", file=commands)
                for peer, address in enumerate(hardware):
                    if peer != host:
                        print(f"neigh add {self.address(peer)} lladdr {address} dev eth0 nud permanent", file=commands)
                commands.flush()
                run_tool(["ip", "-n", self.namespace(host), "-batch", commands.name])

    def _link_by_relay(self) -> None:
        """Link the hosts by TAP devices, between which a process carries the packets and delays them."""
        fds: list[int] = []
        try:
            for host in range(self._count):
                host_end = f"{self._bridge}h{host}"
                fds.append(open_tap(self._port(host)))
                fds.append(open_tap(host_end))
                run_tool(["ip", "link", "set", host_end, "netns", self.namespace(host), "name", "eth0"])
            self._relay = start_relay(fds, self._delay_s)
        finally:
            for fd in fds:
                os.close(fd)


def enter(namespace: str) -> None:
    """Move the calling process to a host."""
    with (_NAMESPACES / namespace).open("rb") as host:
        os.setns(host, os.CLONE_NEWNET)


def _token_bucket(megabits: float) -> list[str]:
    burst = max(_BURST_BYTES_MIN, int(megabits * 1e6 / 8 * _BURST_S))
    return ["tbf", "rate", f"{megabits}mbit", "burst", str(burst), "latency", f"{_QUEUE_S * 1000:.0f}ms"]


def _netem(delay_s: float, megabits: float | None) -> list[str]:
    """A queue that delays packets, with room for those in flight."""
    rate = FASTEST_BYTES_PER_S if megabits is None else megabits * 1e6 / 8
    packets = int(rate * (delay_s + _QUEUE_S) / _PACKET_BYTES) + 1
    limit = ["netem", "delay", f"{delay_s * 1e6:.0f}us", "limit", str(packets)]
    return limit if megabits is None else [*limit, "rate", f"{megabits}mbit"]


def _has_netem(device: str) -> bool:
    try:
        run_tool(["tc", "qdisc", "add", "dev", device, "root", "netem", "delay", "1us"])
    except TestnetFailed:
        return False
    run_tool(["tc", "qdisc", "del", "dev", device, "root"])
    return True


def _remove_abandoned() -> None:
    for path in _NAMESPACES.glob(f"{_PREFIX}*"):
        if is_abandoned(path.name, _PREFIX):
            run_tool(["ip", "netns", "del", path.name], check=False)
    for path in Path("/sys/class/net").glob(f"{_PREFIX}*"):
        if is_abandoned(path.name, _PREFIX):
            run_tool(["ip", "link", "del", path.name], check=False)
