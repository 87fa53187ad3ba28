"""Machines on a LAN that have a Docker Engine each, by `.ci/engines`. Their user is not root, and owns the clone.

The LAN has no way out. So its switch serves the libraries, and a small Debian stands in for the Dockerfile's base.
"""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from packaging.utils import parse_wheel_filename

from p2pnode.testbed.testnet.provider import run_tool
from tests.environments.images import ROOT
from tests.environments.lan import Machine

USER = 1000
SWITCH = "192.168.1.1"

IN_MEMORY_FROM_BYTES = 15 * 2**30
"""A disk needs minutes to link or delete the images' many files. On a machine this large, they take 9 GB of memory.

That holds for torch's CPU build. The images with its CUDA build would fill the memory, so they stay on the disk.
"""

BUILD_S = 1800.0

TORCH_INDEX = f"http://{SWITCH}/torch"
"""Only this index has torch, so a build fails unless the machine's setting has reached pip."""

BASE = f"""
FROM {{}}
ENV PIP_INDEX_URL=http://{SWITCH}/others PIP_TRUSTED_HOST={SWITCH}
"""

MOCK_GPU = {
    "cdiVersion": "0.5.0",
    "kind": "nvidia.com/gpu",
    "devices": [
        {"name": "all", "containerEdits": {"deviceNodes": [{"path": "/dev/mock-gpu", "hostPath": "/dev/zero"}]}}
    ],
}


class DockerMachine(Machine):
    """Has Debian 13's Docker and Compose. One with a GPU has the newer Compose and the setting that the page names."""

    user = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups")

    def __init__(self, name, address, root, stack, *, has_gpu):
        super().__init__(name, address, root / "machines" / name, stack)
        self.environment = os.environ | {"ENGINES": str(root), "HOME": str(self.folder / "client")}
        listed = run_tool(["git", "-C", str(ROOT), "ls-files", "--cached", "--others", "--exclude-standard"])
        for file in (Path(line) for line in listed.splitlines() if not line.startswith(("tests/", "docs/"))):
            (self.clone / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, self.clone / file, follow_symlinks=False)
        self._write("etc/docker/daemon.json", {"group": str(USER), "features": {"cdi": has_gpu}})
        plugins = [Path(os.environ["ENGINE_TOOLS"], "usr/libexec/docker/cli-plugins")]
        if has_gpu:
            self._write("etc/cdi/mock.json", MOCK_GPU)
            plugins.insert(0, Path(shutil.which("docker-compose")).parent)
        self._write("client/config.json", {"cliPluginsExtraDirs": [*map(str, plugins)]})
        run_tool(["chown", "-R", f"{USER}:{USER}", str(self.clone), str(self.folder / "client")])

    def _write(self, path, content):
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_text(json.dumps(content))

    def inside(self, *words):
        return [ROOT / ".ci/engines", "on", self.name, *words]

    def _output(self, command, **options):
        return subprocess.check_output(command, env=self.environment, text=True, timeout=BUILD_S, **options)

    def engines(self, *words):
        self._output([ROOT / ".ci/engines", *words])

    def as_root(self, *words, **options):
        return self._output(self.inside(*words), **options)

    def container(self):
        (found,) = json.loads(self.as_root("docker", "inspect", "p2pnode-lan-node-1"))
        return found

    def boot(self):
        self.engines("up", self.name, self.address)

    def cut_power(self):
        self.engines("cut", self.name)

    def restart_engine(self):
        self.engines("restart", self.name)

    def crash(self):
        """Kills the processes of the container, without telling the engine."""
        self.as_root("kill", "-KILL", str(self.container()["State"]["Pid"]))

    def set_link(self, state):
        self.as_root("ip", "link", "set", "eth0", state)

    def take_images(self, other):
        """Boots with the images of another machine, which saves the minutes of an equal build."""
        if (self.folder / "pid").exists():
            self.cut_power()
        self.engines("share", other.name, self.name)
        self.boot()


def _download_indexes(folder, packages):
    """Makes two of pip's indexes, for torch and for all else. A folder's listing serves as the page of a project."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    wanted = [*project["project"]["dependencies"], *project["build-system"]["requires"], *packages]
    download = ["download", "--quiet", "--only-binary=:all:", f"--constraint={ROOT / 'constraints.txt'}"]
    subprocess.run([sys.executable, "-m", "pip", *download, f"--dest={folder}", *wanted], check=True)
    for wheel in [*folder.glob("*.whl")]:
        name, *_ = parse_wheel_filename(wheel.name)
        (page := folder / ("torch" if name == "torch" else "others") / name).mkdir(parents=True)
        wheel.rename(page / wheel.name)


@contextmanager
def lan(addresses, packages, with_gpu):
    """Gives a machine for each name of these addresses. Only the first one runs, and it can build the image.

    Args:
        packages: are served beside those that p2pnode needs.
        with_gpu: the name of the machine that has a mock GPU.
    """
    with ExitStack() as stack:
        root = Path(stack.enter_context(TemporaryDirectory(dir="/var/tmp")))  # A socket's path must be short.
        indexes = Path(stack.enter_context(TemporaryDirectory(dir="/var/tmp")))
        _download_indexes(indexes, packages)
        is_small = not any(indexes.glob("others/nvidia-*"))
        if is_small and os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") > IN_MEMORY_FROM_BYTES:
            run_tool(["mount", "-t", "tmpfs", "-o", "size=90%,nr_inodes=0", "engines", str(root)])
            stack.callback(run_tool, ["umount", "--lazy", str(root)])
        root.chmod(0o755)
        typed = ExitStack()
        machines = {
            name: DockerMachine(name, address, root, typed, has_gpu=name == with_gpu)
            for name, address in addresses.items()
        }
        first, *_ = machines.values()
        stack.callback(first.engines, "down")
        stack.enter_context(typed)
        first.boot()

        serve = [sys.executable, "-m", "http.server", "80", f"--bind={SWITCH}", f"--directory={indexes}"]
        command = [ROOT / ".ci/engines", "switch", *serve]
        server = stack.enter_context(subprocess.Popen(command, env=first.environment, stderr=subprocess.DEVNULL))
        stack.callback(server.kill)

        base = os.environ["BASE_IMAGE"]
        run_tool(["podman", "save", "--quiet", f"--output={root / 'base.tar'}", base])
        first.as_root("docker", "load", f"--input={root / 'base.tar'}")
        build = [*first.user, "docker", "build", "--quiet", "--tag=python:3.14-slim-bookworm", "-"]
        first.as_root(*build, input=BASE.format(base))
        yield machines
