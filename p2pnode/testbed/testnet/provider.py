"""Where the nodes of a testnet run, and which faults can be injected there."""

import json
import os
import re
import secrets
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import cycle, islice
from typing import ClassVar, NotRequired, Self, TypedDict, final

import psutil

from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.node.membership.network_creation import MemberSpec
from p2pnode.outputs.result import ResultJson, as_result
from p2pnode.outputs.status import StatusJson, as_status
from p2pnode.testbed.testnet.perturbations import Kind

PORTS = range(20000, 32000)
"""Below the ephemeral ports, which the nodes' outgoing connections use."""


class TestnetFailed(P2PNodeError):
    """The testnet did not reach its end, or a tool of the system failed; the message gives the cause. Exit code 1."""

    code = "testnet.failed"


@final
class NoStatus(TypedDict):
    """The empty status of a node that has not answered in its present run."""


@dataclass(slots=True)
class NodeView:
    """What the testnet knows about one node.

    Args:
        honest: whether the node runs without an attack.
        status: the node's latest `/status`.
        heard_at: when `status` arrived, by the monotonic clock.
        result: the node's `result.json`, once it finished.
        pid: the process that runs the node, or the command that runs its container.
        started_at: when the testnet last ordered that process, by the same clock.
        exit: exit code; −9 after SIGKILL.
        status_address: host:port of `/status`, if it differs from the one in the node's home.
        script: whether the process is the user's script, which goes on after its node has finished.
        device: the device that the node was dealt. It is None if the node or its script chooses one.
        runs: the number of runs that the node takes, which is above 1 with `leave_one_out`.
        run: the place of its present run among these, from 0. `status` and `result` are of this run.
        left_out: the site that this run leaves out, or None in the main run.
    """

    name: str
    home: Home
    honest: bool
    status: StatusJson | NoStatus = field(default_factory=NoStatus)
    heard_at: float = field(default_factory=time.monotonic)
    result: ResultJson | None = None
    pid: int | None = None
    exit: int | None = None
    status_address: str | None = None
    script: bool = False
    started_at: float | None = None
    device: str | None = None
    runs: int = 1
    run: int = 0
    left_out: str | None = None

    @property
    def latest(self) -> StatusJson | None:
        """The node's `status`, or None while that is empty."""
        return as_status(self.status) if self.status else None

    @property
    def step(self) -> int:
        return self.latest.get("step", 0) if self.latest else 0

    @property
    def waiting_for(self) -> list[str]:
        """The peers for which the node waits, by its latest status."""
        return self.latest.get("waiting_for", []) if self.latest else []

    @property
    def has_failed_run(self) -> bool:
        """Whether the node's result says that its run has failed."""
        return self.result is not None and bool(self.result.get("failure"))

    @property
    def over(self) -> bool:
        """Whether the node finished its last run, or exited."""
        return (self.result is not None and not self.script and self.run == self.runs - 1) or self.exit is not None

    @property
    def starting(self) -> bool:
        """Whether its process has neither answered nor ended. Until then, SIGTERM may kill it, or get lost."""
        return self.exit is None and self.started_at is not None and self.heard_at < self.started_at

    def url(self, path: str) -> str:
        """The address of a page of the node's admin server.

        Raises:
            OSError: if the node never started that server.
        """
        return f"http://{self.status_address or self.home.admin.read_text(encoding='utf-8').strip()}/{path}"

    def read_result(self) -> None:
        """Read `result.json`, if the node has written it."""
        if self.result is None or self.script:
            with suppress(FileNotFoundError):
                self.result = as_result(json.loads(self.home.result.read_text(encoding="utf-8")))


@final
class StartOrder(TypedDict):
    """Orders the fork server to start a node. It answers with a `NodeReport` at the node's start, and at its end."""

    name: str
    home: str
    attacks: NotRequired[list[str]]
    """The node's attacks. An order without a `command` must have this key and `liars`."""
    liars: NotRequired[list[str]]
    """The names of all Byzantine nodes."""
    tensorboard: NotRequired[str | None]
    """The folder of the node's TensorBoard files."""
    namespace: NotRequired[str]
    """The network namespace in which the node runs."""
    command: NotRequired[list[str]]
    """The command that runs in place of a plain node: a script, or a container."""
    variables: NotRequired[dict[str, str]]
    """Further environment variables of a script."""
    stop: NotRequired[list[list[str]]]
    """The commands that stop the node. Without them, the node gets SIGTERM."""


class Provider(ABC):
    """Runs the nodes of a testnet. Enter it before the testnet starts; leaving it removes all that it made.

    Link faults take the positions of nodes in the testnet. Call only those in `faults`.
    """

    engine: ClassVar[str]
    """The value of `--engine`."""

    faults: ClassVar[tuple[Kind, ...]]
    """The kinds of perturbations that can be injected."""

    preloads: ClassVar[bool] = True
    """Whether nodes share the memory of a process that loaded torch and the data."""

    @property
    def host(self) -> str:
        """The IP address at which the nodes reach this machine."""
        return "127.0.0.1"

    def __enter__(self) -> Self:
        return self

    @abstractmethod
    def __exit__(self, *error: object) -> None: ...

    @abstractmethod
    def place(self, nodes: Sequence[NodeView], settings: Mapping[str, object]) -> list[MemberSpec]:
        """Give each node its addresses."""

    def start(self, position: int, order: StartOrder) -> StartOrder:
        """Complete the fork server's order that starts a node."""
        return order

    @abstractmethod
    def signal(self, node: NodeView, number: signal.Signals) -> None:
        """Send a signal to the node's process."""

    def fill_disk(self, node: NodeView) -> None:
        """Leave no room for the node's next vector, until the node restarts."""
        raise NotImplementedError

    def partition(self, *groups: Sequence[int]) -> None:
        """Drop every packet between nodes of different groups; connections stay open."""
        raise NotImplementedError

    def heal(self, *groups: Sequence[int]) -> None:
        """Undo `partition` of the same groups."""
        raise NotImplementedError

    def unplug(self, position: int) -> None:
        """Drop every packet from and to a node, also those of this machine; connections stay open."""
        raise NotImplementedError

    def plug(self, position: int) -> None:
        """Undo `unplug`."""
        raise NotImplementedError

    def slow(self, position: int, megabits: float | None) -> None:
        """Limit a node's link to 10⁶ bits a second in each direction; None restores its first rate."""
        raise NotImplementedError


def free_ports(count: int) -> list[int]:
    """Loopback ports on which no process listens. Each call goes on where the last one ended.

    Raises:
        TestnetFailed: if there are too few.
    """
    free: list[int] = []
    for port in islice(_in_turn(PORTS, os.getpid()), len(PORTS)):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        free.append(port)
        if len(free) == count:
            return free
    raise TestnetFailed(
        f"fewer than {count} free ports between {PORTS.start} and {PORTS.stop}. Stop other servers",
        code="testnet.no-free-ports",
    )


@cache
def _in_turn(ports: range, _process: int) -> Iterator[int]:
    """The ports without end. Each process begins elsewhere, even if it was forked or seeded like another."""
    first = secrets.randbelow(len(ports))
    return cycle((*ports[first:], *ports[:first]))


def run_tool(command: Sequence[str], *, check: bool = True) -> str:
    """Run a command and return its output.

    Raises:
        TestnetFailed: if it fails and `check` is set.
    """
    done = subprocess.run(command, capture_output=True, encoding="utf-8", errors="replace", check=False)
    if check and done.returncode != 0:
        raise TestnetFailed(f"{' '.join(command)}: {done.stderr.strip()}", code="testnet.tool-failed")
    return done.stdout


def is_abandoned(name: str, prefix: str) -> bool:
    """Whether the process whose id follows the prefix has ended, so that nobody else removes what it made."""
    owner = re.match(rf"{prefix}(\d+)", name)
    return owner is not None and not psutil.pid_exists(int(owner[1]))
