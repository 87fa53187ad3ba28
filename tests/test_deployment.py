"""The files for Compose and Kubernetes keep members apart, and let nodes stop and finish. The Dockerfile takes every
build of torch, and a relay needs only its own libraries. `.ci/containers` builds and runs the images.
"""

import os
import re
import signal
import subprocess
import sys
import tomllib
from contextlib import closing
from http.client import HTTPConnection
from importlib import metadata
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from p2pnode import __main__ as entry
from p2pnode.config.relay_url import RelayUrl
from p2pnode.errors import EXIT_SETTINGS
from p2pnode.testbed.testnet.provider import free_ports
from tests.machines import can_mount

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[1]
SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
DOCKERFILE = (ROOT / "Dockerfile").read_text().replace("\\\n", " ")
POD = [*yaml.safe_load_all((ROOT / "deploy/kubernetes/p2pnode.yaml").read_text())][1]["spec"]["template"]["spec"]

NEEDED_OF_TORCH = {"__init__.py", "bin/torch_shm_manager", "lib/libtorch.so", "testing/__init__.py"}
LAYOUTS = {
    "default": NEEDED_OF_TORCH | {"bin/protoc", "include/torch/library.h"},
    "cpu": NEEDED_OF_TORCH | {"bin/test_api", "bin/upgrader_models/a.ptl", "include/torch/library.h", "test/basic"},
    "bare": {"__init__.py", "lib/libtorch.so"},
}
"""Files in the folder of each build of torch. CI builds the image with one of them only."""


def test_each_service_on_the_network_mounts_only_its_own_home():
    members = {name: service for name, service in SERVICES.items() if service.get("network_mode") != "none"}
    assert len(members) == 5
    for name, service in members.items():
        assert service["volumes"] == [f"{name}:/home/node"]
        assert service["stop_grace_period"] == "60s"


def test_one_service_builds_the_image():
    assert [name for name, service in SERVICES.items() if "build" in service] == ["founder"]


def test_pods_use_a_loaded_image_keep_the_mode_of_keys_and_do_not_exit():
    (node,) = POD["containers"]
    assert {one["imagePullPolicy"] for one in (*POD["initContainers"], node)} == {"IfNotPresent"}
    assert POD["securityContext"]["fsGroupChangePolicy"] == "OnRootMismatch"
    assert "--stay" in node["args"]
    start, life = (
        node[one]["periodSeconds"] * node[one]["failureThreshold"] for one in ("startupProbe", "livenessProbe")
    )
    assert life >= start, "a change of members builds the node again"


def test_each_node_has_shared_memory_for_the_workers_of_its_loader():
    assert {service["shm_size"] for service in SERVICES.values()} == {"1gb"}
    volumes = {volume["name"]: volume for volume in POD["volumes"]}
    for container in POD["containers"]:
        (name,) = (mount["name"] for mount in container["volumeMounts"] if mount["mountPath"] == "/dev/shm")
        assert volumes[name]["emptyDir"] == {"medium": "Memory", "sizeLimit": "1Gi"}
    for text in (DOCKERFILE, (ROOT / "docs/reference/platforms.md").read_text()):
        assert {"--shm-size 1g" in line for line in re.findall("docker run --read-only .*", text)} == {True}


def test_each_container_has_a_bounded_log_and_keeps_its_home_in_a_named_volume():
    for file in ROOT.glob("compose*.yaml"):
        for name, service in yaml.safe_load(file.read_text())["services"].items():
            assert "image" not in service or service["logging"]["options"]["max-size"], (file.name, name)
    for text in (DOCKERFILE, (ROOT / "docs/reference/platforms.md").read_text()):
        (line,) = re.findall("docker run --read-only .*", text)
        assert re.search("--log-opt max-size=.* -v a:/home/node", line)


def with_programs(folder, **scripts):
    """Returns an environment in which each of these shell scripts stands in for the program of its name."""
    for name, script in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    return os.environ | {"PATH": f"{folder}:{os.environ['PATH']}"}


def exit_code_after_sigterm(command, environment=None):
    """Runs a command as process 1, and sends it SIGTERM once it has printed a line."""
    if not can_mount():
        pytest.skip("a namespace of processes needs root and unshare")
    first = ["unshare", "--pid", "--kill-child", *command]
    with subprocess.Popen(first, env=environment, stdout=subprocess.PIPE) as container:
        try:
            assert container.stdout.readline()
            os.kill(int(Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text()), signal.SIGTERM)
            return container.wait(30)
        finally:
            container.kill()


def command_in(folder, container):
    """Returns the command of an init container, with its volumes in this folder."""
    (folder / "member").mkdir()
    return [*container["command"], *(re.sub("/home/node|/charter", str(folder), each) for each in container["args"])]


@pytest.mark.parametrize("has_genesis", [False, True])
@pytest.mark.parametrize("container", POD["initContainers"], ids=lambda container: container["name"])
def test_init_container_ends_on_sigterm_wherever_it_waits(tmp_path, container, has_genesis):
    endless = "echo waiting; exec tail -f /dev/null"
    if has_genesis:
        (tmp_path / "genesis.json").touch()
    environment = with_programs(tmp_path, sleep=endless, p2pnode=endless)
    assert exit_code_after_sigterm(command_in(tmp_path, container), environment) == 128 + signal.SIGTERM


@pytest.mark.parametrize("code", [0, EXIT_SETTINGS])
@pytest.mark.parametrize("container", POD["initContainers"], ids=lambda container: container["name"])
def test_init_container_has_the_exit_code_of_its_command(tmp_path, container, code):
    (tmp_path / "genesis.json").touch()
    environment = with_programs(tmp_path, p2pnode=f"exit {code}")
    assert subprocess.run(command_in(tmp_path, container), env=environment, check=False).returncode == code


def test_command_without_a_handler_ends_on_sigterm_as_the_first_process_of_a_container():
    # Python handles a signal that comes just before a sleep only after it.
    waiting = "lambda: (print(flush=True), [time.sleep(0.01) for _ in range(10**6)])"
    script = f"import time, p2pnode.__main__ as entry; entry.prepare_libraries = {waiting}; entry.main()"
    assert exit_code_after_sigterm([sys.executable, "-c", script]) == 128 + signal.SIGTERM


def test_no_shell_of_compose_is_the_first_process():
    assert {service["init"] for service in SERVICES.values()} == {True}


@pytest.mark.parametrize(("gpus", "taken"), [(0, ""), (1, "00000"), (2, "01010"), (8, "01234")])
def test_nodes_of_compose_take_the_gpus_in_turn(tmp_path, gpus, taken):
    listing = "".join(f"GPU {number}: a model\n" for number in range(gpus))
    programs = {"nvidia-smi": f"printf '{listing}'", "p2pnode": 'echo "$CUDA_VISIBLE_DEVICES $1 $2"'}
    environment, printed = with_programs(tmp_path, **programs), []
    for name, added in yaml.safe_load((ROOT / "compose.gpu.yaml").read_text())["services"].items():
        service = SERVICES[name] | added
        assert [each["count"] for each in service["deploy"]["resources"]["reservations"]["devices"]] == ["all"]
        command = [each.replace("$$", "$") for each in (*service["entrypoint"], *service["command"])]
        done = subprocess.run(command, env=environment | added["environment"], capture_output=True, check=False)
        assert (done.returncode, b"no GPU" in done.stderr) == ((0, False) if gpus else (EXIT_SETTINGS, True))
        printed += done.stdout.decode().splitlines()
    assert printed == [f"{gpu} run /home/node" for gpu in taken]


def test_services_of_the_relay_keep_its_url_and_log_no_token():
    (relay,) = yaml.safe_load((ROOT / "compose.relay.yaml").read_text())["services"].values()
    assert relay["command"][1].startswith(relay["volumes"][0].partition(":")[2])
    assert "--hide-token" in relay["command"]
    unit = (ROOT / "deploy/systemd/p2pnode-relay.service").read_text()
    assert "StateDirectory=p2pnode-relay\n" in unit
    assert "relay /var/lib/p2pnode-relay --hide-token" in unit


@pytest.mark.parametrize("layout", LAYOUTS)
def test_dockerfile_trims_every_build_of_torch_to_what_a_node_needs(tmp_path, layout):
    folder = tmp_path / "lib/python3.14/site-packages/torch"
    for name in LAYOUTS[layout]:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    steps = [line.removeprefix("RUN ") for line in DOCKERFILE.splitlines() if re.match(r"RUN .*torch", line)]
    for step in steps:
        script = "pip() { :; }; " + step.replace("/opt/p2pnode", str(tmp_path))
        subprocess.run(["sh", "-c", script], cwd=tmp_path, check=True)
    left = {file.relative_to(folder).as_posix() for file in folder.rglob("*") if file.is_file()}
    assert left == LAYOUTS[layout] & NEEDED_OF_TORCH


def test_default_target_is_the_node_and_the_relay_has_an_image_of_its_own():
    stages = re.findall(r"^FROM \S+ AS (\S+)", DOCKERFILE, re.MULTILINE)
    (relay,) = yaml.safe_load((ROOT / "compose.relay.yaml").read_text())["services"].values()
    assert stages[-1] == "node"
    assert stages.index(relay["build"]["target"]) < stages.index("build"), "or some builders install torch for it"
    assert relay["image"] != SERVICES["founder"]["image"]
    assert {"PIP_EXTRA_INDEX_URL", "TORCH"} <= set(re.findall(r"^ARG (\w+)", DOCKERFILE, re.MULTILINE))


def libraries_of_the_relay():
    lines = (ROOT / "deploy/relay/requirements.txt").read_text().splitlines()
    return {canonicalize_name(line) for line in lines if line[:1].isalpha()}


def as_installed_for_a_relay(*arguments):
    """A command line that finds only the libraries of the relay's list, and those that they require."""
    installed, waiting = {"p2pnode"}, libraries_of_the_relay()
    while waiting:
        installed.add(name := waiting.pop())
        required = map(Requirement, metadata.requires(name) or ())
        wanted = {canonicalize_name(one.name) for one in required if not one.marker or one.marker.evaluate()}
        waiting |= wanted - installed
    owners = metadata.packages_distributions()
    absent = [module for module in owners if installed.isdisjoint(map(canonicalize_name, owners[module]))]
    assert "torch" in absent
    hide = f"import sys; sys.modules.update(dict.fromkeys(set({absent}) - set(sys.modules)))"
    return [sys.executable, "-c", f"{hide}; from p2pnode.__main__ import main; main()", *map(os.fspath, arguments)]


def test_libraries_of_the_relay_are_among_those_of_the_project():
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert libraries_of_the_relay() < {canonicalize_name(Requirement(one).name) for one in declared}


def test_relay_serves_with_only_its_own_libraries(tmp_path):
    command = as_installed_for_a_relay("relay", tmp_path, "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as relay:
        try:
            url = RelayUrl.parse(relay.stdout.readline().strip())
            with closing(HTTPConnection(url.address, timeout=30)) as connection:
                connection.request("GET", "/metrics")
                assert b"p2pnode_relay_connections" in connection.getresponse().read()
        finally:
            relay.kill()


@pytest.mark.parametrize("name", ["plan", "simulate", "testnet"])
def test_command_that_lacks_a_library_names_it_and_the_remedy(tmp_path, name):
    done = subprocess.run(as_installed_for_a_relay(name), cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == EXIT_SETTINGS
    assert re.fullmatch(r"refused this command needs the library \w+, .* Remedy: run `pip install \.`.*\n", done.stderr)


def test_library_that_the_users_code_lacks_keeps_its_traceback(monkeypatch):
    monkeypatch.setattr("p2pnode.cli.run", lambda _: exec("import no_such_library", {"__name__": "own_rule"}))
    with pytest.raises(ModuleNotFoundError, match="no_such_library"):
        entry.main()


def test_missing_module_of_an_installed_package_keeps_its_traceback(monkeypatch):
    monkeypatch.setitem(sys.modules, "p2pnode.cli", None)
    with pytest.raises(ModuleNotFoundError, match=r"p2pnode\.cli"):
        entry.main()
