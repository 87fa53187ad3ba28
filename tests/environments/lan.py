"""Machines on a LAN, for the commands of a page. Each has its own addresses, container engine, volumes and clone.

A machine is a network namespace with a Podman service, which shares only the images with the others. Its command
`docker compose` is Docker's own Compose, which talks to that service.
"""

import json
import os
import pty
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnode.testbed.testnet.provider import run_tool
from tests.environments.images import ROOT

PATIENCE_S = 240.0

GET = """
import sys, urllib.request as u
request = u.Request(sys.argv[1], headers={"Host": host for host in sys.argv[2:]})
print(u.build_opener(u.ProxyHandler({})).open(request, timeout=20).read().decode())
"""


def wait_until(condition, event):
    """Returns the first true value of the condition. `event` returns what to tell if there is none in time."""
    deadline = time.monotonic() + PATIENCE_S
    while not (value := condition()):
        assert time.monotonic() < deadline, event()
        time.sleep(0.3)
    return value


class Typed:
    """A command that a user has typed at a terminal, followed by some answers."""

    def __init__(self, machine, line, answers):
        self._keyboard, terminal = pty.openpty()
        self._text = b""
        os.set_blocking(self._keyboard, False)
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        command = machine.inside("setsid", "--ctty", "sh", "-ec", line)
        self._process = subprocess.Popen(command, cwd=machine.clone, env=machine.environment, **streams)
        os.close(terminal)
        self._answers = dict(answers)

    @property
    def text(self):
        """What the terminal has shown. Reading it also answers the questions that it has asked."""
        with suppress(OSError):
            while chunk := os.read(self._keyboard, 2**16):
                self._text += chunk
        text = self._text.decode(errors="replace").replace("\r", "")
        for question in [one for one in self._answers if one in text]:
            os.write(self._keyboard, f"{self._answers.pop(question)}\n".encode())
        return text

    def shows(self, words):
        wait_until(lambda: self._process.poll() is not None or words in self.text, lambda: self.text)
        assert words in self.text

    def ends(self, code=0):
        wait_until(lambda: self.text is not None and self._process.poll() is not None, lambda: self.text)
        assert self._process.returncode == code, self.text
        return self.text

    def close(self):
        with suppress(ProcessLookupError):
            if self._process.poll() is None:
                os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        os.close(self._keyboard)


class Machine:
    def __init__(self, name, address, folder, stack):
        self.name, self.address, self.clone = name, address, folder / "clone"
        self.namespace = f"p2pnode-lan-{os.getpid()}-{name}"
        self.folder, self._stack, self._service = folder, stack, None
        self._volatile, self._socket = folder / "run", folder / "run/engine.sock"
        for made in (self.clone, folder / "bin"):
            made.mkdir(parents=True)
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

    def start(self, line, answers=()):
        typed = Typed(self, line, answers)
        self._stack.callback(typed.close)
        return typed

    def run(self, line):
        return self.start(line).ends()

    def get(self, url, *host):
        """Returns the JSON at this URL as this machine reads it, or else the error. `host` replaces its name."""
        done = subprocess.run(
            self.inside(sys.executable, "-Sc", GET, url, *host), capture_output=True, text=True, check=False
        )
        return done.stderr.splitlines()[-1] if done.returncode else json.loads(done.stdout)

    def container(self):
        (found,) = json.loads(self.podman("inspect", *self.podman("ps", "--all", "--quiet").split()))
        return found

    def set_link(self, state):
        run_tool(["ip", "-n", self.namespace, "link", "set", "eth0", state])

    def crash(self):
        """Kills the processes of the container, without telling the engine."""
        os.kill(self.container()["State"]["Pid"], signal.SIGKILL)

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
        machines = {name: Machine(name, address, folder / name, stack) for name, address in addresses.items()}
        for name, machine in machines.items():
            add(machine.namespace)
            cable = f"link add to-{name} up master switch type veth peer name eth0 netns {machine.namespace}"
            run_tool(["ip", "-n", switch, *cable.split()])
            run_tool(["ip", "-n", machine.namespace, "address", "add", f"{machine.address}/24", "dev", "eth0"])
            run_tool(["ip", "-n", machine.namespace, "link", "set", "lo", "up"])
            machine.set_link("up")
            machine.boot()
            stack.callback(machine.remove)
        yield machines
