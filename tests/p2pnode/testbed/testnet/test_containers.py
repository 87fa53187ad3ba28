"""Containers: the choice of engine and image, their limits, and their removal. A script stands in for the engine."""

import itertools
import os
import signal
import subprocess
import sys

import pytest

from p2pnode.config.site.home import Home
from p2pnode.testbed.testnet import containers
from p2pnode.testbed.testnet.containers import ContainerProvider
from p2pnode.testbed.testnet.provider import NodeView, TestnetFailed
from tests.raising import raises

pytestmark = pytest.mark.long


ENGINE = """#!/bin/sh
echo "$(basename "$0") $*" >> "{log}"
case "$1 $2" in
version*) {version} ;;
"image inspect") [ "$3" = p2pnode ] || {{ echo "no such image" >&2; exit 1; }} ;;
"network create") {create} ;;
"network ls") cat "{folder}/networks" 2>/dev/null || true ;;
"ps --all") cat "{folder}/containers" 2>/dev/null || true ;;
esac
"""
MINE = f"p2pnode-{os.getpid()}"


@pytest.fixture
def engine(tmp_path, monkeypatch):
    """Installs a container engine of that name, and returns a function that lists its commands."""
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin:/usr/bin")
    monkeypatch.setattr(containers, "TOOLS", ("one", "other"))
    log = tmp_path / "log"

    def install(name="one", version="true", create="true"):
        tool = tmp_path / name
        tool.write_text(ENGINE.format(log=log, folder=tmp_path, version=version, create=create))
        tool.chmod(0o755)
        return lambda: [line for line in log.read_text().splitlines() if " version" not in line]

    return install


def started(folder, attacks=(), data_dir=None):
    """The member and the command of the second of two nodes."""
    provider = ContainerProvider()
    nodes = [NodeView(f"node{i}", Home(folder / f"node{i}"), honest=True) for i in range(2)]
    members = provider.place(nodes, {"threads": 1, "data_dir": data_dir})
    order = {"name": "node1", "home": str(nodes[1].home.path), "attacks": attacks, "liars": ["node0", "node1"]}
    return nodes[1], members[1], provider.start(1, order)["command"]


def test_missing_engine_is_refused_with_its_cause_and_remedy(engine):
    with raises("testnet.no-container-engine", match="one is not installed; other is not installed.*Remedy: .*one or"):
        ContainerProvider()
    engine("one", version="echo 'Is the daemon running?' >&2; exit 1")
    with raises("testnet.no-container-engine", match=r"containers: Is the daemon running\?; other is not installed"):
        ContainerProvider()


def test_first_engine_that_answers_is_used(engine):
    engine("one", version="exit 1")
    commands = engine("other")
    with ContainerProvider():
        pass
    assert {line.split()[0] for line in commands()} == {"other"}


def test_missing_image_is_refused_and_never_downloaded(engine, tmp_path):
    engine()
    with raises("testnet.no-image", match="--image other: one .*one build -t other FOLDER"):
        ContainerProvider("other")
    assert "--pull=never" in started(tmp_path)[2]


def test_container_has_its_home_its_data_and_nothing_else(engine, tmp_path, monkeypatch):
    engine()
    monkeypatch.chdir(tmp_path)
    node, member, command = started(tmp_path, data_dir="/data")
    assert command[:2] == ["one", "run"]
    assert command[-3:] == ["p2pnode", "run", "/home/node"]
    assert [word for word in command if word.startswith("--volume")] == [
        f"--volume={node.home.path}:/home/node",
        "--volume=/data:/data:ro",
    ]
    assert {"--rm", "--read-only", "--cap-drop=ALL", f"--publish={node.status_address}:7001"} <= set(command)
    pairs = dict(itertools.pairwise(command))
    assert (pairs["--user"], pairs["--network"]) == (f"{os.getuid()}:{os.getgid()}", MINE)
    assert (pairs["--name"], pairs["--network-alias"]) == (f"{MINE}-node1", "node1")
    assert pairs["--label"] == f"p2pnode.testbed.testnet.testnet={os.getpid()}"
    assert (member.address, member.listen) == ("node1:7000", "0.0.0.0:7000")
    assert member.settings == {"threads": 1, "data_dir": "/data", "admin": "0.0.0.0:7001"}


def test_rootless_docker_runs_nodes_as_the_root_of_the_container(engine, tmp_path, monkeypatch):
    engine(version="echo 'Server: Docker Engine'; echo ' rootlesskit:'")
    monkeypatch.setattr(containers.os, "getuid", lambda: 1000)
    assert dict(itertools.pairwise(started(tmp_path)[2]))["--user"] == "0:0"


def test_byzantine_node_runs_the_same_image_with_its_attacks(engine, tmp_path):
    engine()
    assert started(tmp_path, ["alie", "equivocate"])[2][-5:] == [
        "/home/node",
        *("--attack", "alie,equivocate", "--accomplices", "node0,node1"),
    ]


@pytest.mark.parametrize(("version", "user"), [("echo Podman", 1000), ("echo Podman", 0), ("echo Docker", 1000)])
def test_nodes_run_as_this_user(engine, tmp_path, monkeypatch, version, user):
    engine(version=version)
    monkeypatch.setattr(containers.os, "geteuid", lambda: user)
    assert ("--userns=keep-id" in started(tmp_path)[2]) is (version == "echo Podman" and user != 0)


def test_faults_reach_the_container_and_not_the_command_that_runs_it(engine, tmp_path):
    commands, node = engine(), NodeView("node0", Home(tmp_path), honest=True, pid=None)
    ContainerProvider().signal(node, signal.SIGSTOP)
    assert commands()[-1] == f"one kill --signal=SIGSTOP {MINE}-node0"


def test_container_is_stopped_by_the_engine_even_if_it_is_paused(engine, tmp_path):
    engine()
    provider = ContainerProvider()
    provider.place([NodeView("node0", Home(tmp_path), honest=True)], {"data_dir": None})
    order = provider.start(0, {"name": "node0", "home": str(tmp_path), "attacks": (), "liars": []})
    assert order["stop"] == [["one", "kill", f"--signal={name}", f"{MINE}-node0"] for name in ("SIGTERM", "SIGCONT")]


def test_all_containers_are_removed_at_the_end(engine, tmp_path):
    commands = engine()

    def interrupted():
        with ContainerProvider():
            (tmp_path / "containers").write_text(f"{MINE}-node0\n{MINE}-node1\n")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert commands()[-4:] == [
        f"one ps --all --filter label=p2pnode.testbed.testnet.testnet={os.getpid()} --format {{{{.Names}}}}",
        f"one rm --force {MINE}-node0",
        f"one rm --force {MINE}-node1",
        f"one network rm {MINE}",
    ]


def test_only_containers_of_dead_testnets_are_removed_at_the_start(engine, tmp_path):
    commands, running = engine(), os.getppid()
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        process.wait()
    dead = process.pid
    names = [f"p2pnode-{dead}-node0", f"p2pnode-{running}-node0", "p2pnode-of-mine", "postgres"]
    (tmp_path / "containers").write_text("\n".join(names))
    (tmp_path / "networks").write_text(f"p2pnode-{dead}\np2pnode-{running}\n")
    ContainerProvider().__enter__()
    removed = [line for line in commands() if " rm " in line]
    assert removed == [f"one rm --force p2pnode-{dead}-node0", f"one network rm p2pnode-{dead}"]


def test_error_of_the_engine_is_shown(engine):
    engine(create="echo 'no subnet is left' >&2; exit 125")
    with (
        raises("testnet.tool-failed", TestnetFailed, match=r"network create .*: no subnet is left"),
        ContainerProvider(),
    ):
        pass
