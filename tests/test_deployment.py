"""The files for Compose and Kubernetes keep members apart, and let nodes stop and finish. The Dockerfile takes every
build of torch, and a relay needs only its own libraries. `.ci/containers` builds and runs the images.
"""

import os
import re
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

ROOT = Path(__file__).parents[1]
SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
DOCKERFILE = (ROOT / "Dockerfile").read_text().replace("\\\n", " ")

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
    _, members = yaml.safe_load_all((ROOT / "deploy/kubernetes/p2pnode.yaml").read_text())
    pod = members["spec"]["template"]["spec"]
    (node,) = pod["containers"]
    assert {one["imagePullPolicy"] for one in (*pod["initContainers"], node)} == {"IfNotPresent"}
    assert pod["securityContext"]["fsGroupChangePolicy"] == "OnRootMismatch"
    assert "--stay" in node["args"]
    start, life = (
        node[one]["periodSeconds"] * node[one]["failureThreshold"] for one in ("startupProbe", "livenessProbe")
    )
    assert life >= start, "a change of members builds the node again"


def test_services_of_the_relay_keep_its_url_and_log_no_token():
    (relay,) = yaml.safe_load((ROOT / "compose.relay.yaml").read_text())["services"].values()
    assert relay["command"][1].startswith(relay["volumes"][0].partition(":")[2])
    assert "--hide-token" in relay["command"]
    unit = (ROOT / "deploy/systemd/p2pnode-relay.service").read_text()
    assert "StateDirectory=p2pnode-relay\n" in unit
    assert "relay /var/lib/p2pnode-relay --hide-token" in unit


@pytest.mark.parametrize("layout", LAYOUTS)
def test_dockerfile_trims_every_build_of_torch_to_what_a_node_needs(tmp_path, layout):
    folder = tmp_path / "lib/python3.11/site-packages/torch"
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
