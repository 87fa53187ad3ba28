"""Machines on a LAN that have Podman.

A machine is a network namespace with a Podman service, which shares only the images with the others. Its command
`docker compose` is Docker's own Compose, which talks to that service.
"""

import json
import os
import shutil
import signal
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnode.testbed.testnet.provider import run_tool
from tests.environments.images import ROOT
from tests.environments.lan import PATIENCE_S, Machine, wait_until


class PodmanMachine(Machine):
    def __init__(self, name, address, folder, stack):
        super().__init__(name, address, folder, stack)
        self.namespace = f"p2pnode-lan-{os.getpid()}-{name}"
        self._service = None
        self._volatile, self._socket = folder / "run", folder / "run/engine.sock"
        (folder / "bin").mkdir()
        shutil.copy(ROOT / "compose.lan.yaml", self.clone)
        (folder / "bin/docker").write_text('#!/bin/sh\n[ "$1" = compose ] && shift && exec docker-compose "$@"\n')
        (folder / "bin/docker").chmod(0o755)
        images = run_tool(["podman", "info", "--format={{.Store.GraphRoot}}"]).strip()
        (folder / "storage.conf").write_text(
            f'[storage]\ndriver = "overlay"\ngraphroot = "{folder}/storage"\nrunroot = "{self._volatile}/storage"\n'
            f'[storage.options]\nadditionalimagestores = ["{images}"]\n'
        )
        own = f'[engine]\nlock_type = "file"\ntmp_dir = "{self._volatile}/libpod"\n'
        settings = Path(os.environ["CONTAINERS_CONF"]).read_text()
        (folder / "containers.conf").write_text(settings.replace("[engine]\n", own))
        self.environment = os.environ | {
            "CONTAINERS_CONF": str(folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
            "DOCKER_CONFIG": str(folder / "docker"),
            "DOCKER_HOST": f"unix://{self._socket}",
            "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
        }

    def inside(self, *words):
        """`ip netns exec` would also mount another /sys, which lacks the cgroups."""
        return ["nsenter", f"--net=/run/netns/{self.namespace}", *words]

    def podman(self, *words):
        return subprocess.check_output(
            self.inside("podman", *words), env=self.environment, text=True, timeout=PATIENCE_S
        )

    def container(self):
        (found,) = json.loads(self.podman("inspect", *self.podman("ps", "--all", "--quiet").split()))
        return found

    def boot(self):
        """Starts the engine, and then the containers that Podman's `podman-restart.service` would start."""
        self._volatile.mkdir()
        command = self.inside("podman", "system", "service", "--time=0", f"unix://{self._socket}")
        self._service = subprocess.Popen(command, env=self.environment, stderr=subprocess.DEVNULL)
        wait_until(self._socket.exists, lambda: "no engine")
        self.podman("start", "--all", "--filter", "restart-policy=always")

    def cut_power(self):
        """Kills the container, its monitor and the engine, and forgets what they kept in /run."""
        container = self.container()
        os.kill(container["State"]["ConmonPid"], signal.SIGKILL)
        run_tool(["runc", "delete", "--force", container["Id"]])
        self._stop_engine()

    def remove(self):
        try:
            self.podman("rm", "--all", "--force", "--time=0")
        finally:
            self._stop_engine()

    def _stop_engine(self):
        # Besides the service, the monitor of each `exec` would stay for five minutes.
        for pid in run_tool(["ip", "netns", "pids", self.namespace]).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        self._service.wait()
        mounts = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines()]
        for mount in sorted((one for one in mounts if Path(one).is_relative_to(self.folder)), reverse=True):
            run_tool(["umount", "--lazy", mount])
        shutil.rmtree(self._volatile)


@contextmanager
def lan(addresses):
    """Gives a running machine for each name of these addresses. They are on one switch, which has no way out."""
    switch = f"p2pnode-lan-{os.getpid()}"
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))  # Podman refuses a long path for its state.

        def add(namespace):
            run_tool(["ip", "netns", "add", namespace])
            stack.callback(run_tool, ["ip", "netns", "delete", namespace])

        add(switch)
        run_tool(["ip", "-n", switch, "link", "add", "switch", "up", "type", "bridge"])
        machines = {name: PodmanMachine(name, address, folder / name, stack) for name, address in addresses.items()}
        for name, machine in machines.items():
            add(machine.namespace)
            cable = f"link add to-{name} up master switch type veth peer name eth0 netns {machine.namespace}"
            run_tool(["ip", "-n", switch, *cable.split()])
            run_tool(["ip", "-n", machine.namespace, "address", "add", f"{machine.address}/24", "dev", "eth0"])
            run_tool(["ip", "-n", machine.namespace, "link", "set", "lo", "up"])
            run_tool(["ip", "-n", machine.namespace, "link", "set", "eth0", "up"])
            machine.boot()
            stack.callback(machine.remove)
        yield machines
