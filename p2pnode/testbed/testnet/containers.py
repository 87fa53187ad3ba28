"""Nodes in Docker or Podman containers: one image, a private network, and homes mounted from this machine.

Containers reach each other by the names of their nodes. This machine asks each node for its status at a loopback port.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Self

from p2pnode.errors import ConfigError
from p2pnode.node.membership.network_creation import MemberSpec
from p2pnode.node.runtime.startup.judge_secret import SEEDED_NETWORK
from p2pnode.testbed.testnet.perturbations import Kind
from p2pnode.testbed.testnet.provider import (
    NodeView,
    Provider,
    StartOrder,
    TestnetFailed,
    free_ports,
    is_abandoned,
    run_tool,
)

TOOLS = ("docker", "podman")

IMAGE = "p2pnode"
"""The tag that the head of the Dockerfile gives."""

_LABEL = "p2pnode.testbed.testnet.testnet"
_PREFIX = "p2pnode-"
"""Names of networks and containers are this, and the id of the process that made them."""

_PORT, _ADMIN_PORT = 7000, 7001
_HOME = "/home/node"

_SANDBOX = ("--read-only", "--tmpfs=/tmp", "--shm-size=1g", "--cap-drop=ALL", "--security-opt=no-new-privileges")
"""A node needs nothing but its home, and shared memory for the batches of a loader's workers."""


class ContainerProvider(Provider):
    """Runs each node in a container, on a network of their own.

    Args:
        image: the containers' image. It is never downloaded.

    Raises:
        ConfigError: if no container engine answers, or it lacks the image.
    """

    engine = "containers"
    faults: ClassVar[tuple[Kind, ...]] = ("kill", "restart", "pause", "power-cut", "liar")
    preloads = False

    def __init__(self, image: str = IMAGE) -> None:
        self._tool, version = _find_engine()
        try:
            run_tool([self._tool, "image", "inspect", image])
        except TestnetFailed as error:
            raise ConfigError(
                f"--image {image}: {self._tool} has no such image",
                remedy=f"{self._tool} build -t {image} FOLDER, where FOLDER has p2pnode's Dockerfile",
                code="testnet.no-image",
            ) from error
        self._image = image
        self._network, self._label = f"{_PREFIX}{os.getpid()}", f"{_LABEL}={os.getpid()}"
        # Nodes write to homes that belong to this user. Podman without root maps users to others by default.
        self._user = ["--user", f"{os.getuid()}:{os.getgid()}"]
        if "podman" in version.lower() and os.geteuid() != 0:
            self._user.append("--userns=keep-id")
        elif "rootlesskit" in version.lower():  # rootless Docker maps this user to the container's root
            self._user = ["--user", "0:0"]
        self._data_dir: str | None = None
        self._status_addresses: list[str] = []

    def __enter__(self) -> Self:
        abandoned = [
            [name for name in names if is_abandoned(name, _PREFIX)]
            for names in (_containers(self._tool, _LABEL), _networks(self._tool))
        ]
        _remove(self._tool, *abandoned)
        run_tool([self._tool, "network", "create", "--label", self._label, self._network])
        return self

    def __exit__(self, *error: object) -> None:
        _remove(self._tool, _containers(self._tool, self._label), [self._network])

    def place(self, nodes: Sequence[NodeView], settings: Mapping[str, object]) -> list[MemberSpec]:
        self._data_dir = None if settings["data_dir"] is None else str(settings["data_dir"])
        self._status_addresses = [f"127.0.0.1:{port}" for port in free_ports(len(nodes))]
        for node, address in zip(nodes, self._status_addresses, strict=True):
            node.status_address = address
        settings = {**settings, "admin": f"0.0.0.0:{_ADMIN_PORT}"}
        return [MemberSpec(node.name, f"{node.name}:{_PORT}", settings, listen=f"0.0.0.0:{_PORT}") for node in nodes]

    def start(self, position: int, order: StartOrder) -> StartOrder:
        """Order a command that runs the container and prints its output, and others that stop it.

        The first must get no signal. Podman dies of one that comes after the container's end, and loses the exit code.
        """
        name, data = order["name"], self._data_dir
        identity = ["--name", self._container(name), "--label", self._label]
        network = ["--network", self._network, "--network-alias", name]
        port = f"--publish={self._status_addresses[position]}:{_ADMIN_PORT}"
        mounts = [
            f"--volume={Path(order['home']).resolve()}:{_HOME}",
            *([f"--volume={data}:{data}:ro"] if data else []),
        ]
        limits = [*_SANDBOX, "--security-opt=label=disable", *self._user]
        attack = ["--attack", ",".join(order["attacks"]), "--accomplices", ",".join(order["liars"])]
        # Without --pull=never, an engine downloads an image of that name if ours was removed meanwhile.
        run = [self._tool, "run", "--rm", "--pull=never", *identity, *network, port, *limits, *mounts]
        command = [*run, f"--env={SEEDED_NETWORK}", self._image, "run", _HOME, *(attack if order["attacks"] else [])]
        stop = [self._signalling(name, number) for number in ("SIGTERM", "SIGCONT")]
        return {"name": name, "home": order["home"], "command": command, "stop": stop}

    def signal(self, node: NodeView, number: signal.Signals) -> None:
        run_tool(self._signalling(node.name, number.name))

    def _signalling(self, name: str, number: str) -> list[str]:
        return [self._tool, "kill", f"--signal={number}", self._container(name)]

    def _container(self, name: str) -> str:
        return f"{self._network}-{name}"


def _find_engine() -> tuple[str, str]:
    """The first container engine that answers, and its version.

    Raises:
        ConfigError: if none answers.
    """
    errors = []
    for tool in TOOLS:
        if shutil.which(tool) is None:
            errors.append(f"{tool} is not installed")
            continue
        done = subprocess.run([tool, "version"], capture_output=True, encoding="utf-8", errors="replace", check=False)
        if done.returncode == 0:
            return tool, done.stdout
        errors.append((done.stderr.strip().splitlines() or [f"{tool} does not answer"])[-1])
    raise ConfigError(
        f"--engine containers: {'; '.join(errors)}",
        remedy=f"install {' or '.join(TOOLS)}, and start it; or use --engine processes",
        code="testnet.no-container-engine",
    )


def _containers(tool: str, label: str) -> list[str]:
    return run_tool([tool, "ps", "--all", "--filter", f"label={label}", "--format", "{{.Names}}"]).split()


def _networks(tool: str) -> list[str]:
    return run_tool([tool, "network", "ls", "--filter", f"label={_LABEL}", "--format", "{{.Name}}"]).split()


def _remove(tool: str, containers: Iterable[str], networks: Iterable[str]) -> None:
    for container in containers:
        run_tool([tool, "rm", "--force", container], check=False)
    for network in networks:
        run_tool([tool, "network", "rm", network], check=False)
