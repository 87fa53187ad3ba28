"""The images work: a testnet of containers recovers from its faults, and the relay's image carries a network.

`.ci/containers` builds both images, and runs these tests.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from p2pnode.errors import EXIT_SETTINGS
from p2pnode.testbed.testnet.containers import IMAGE, ContainerProvider
from p2pnode.testbed.testnet.perturbations import Perturbation, Perturbations
from p2pnode.testbed.testnet.provider import run_tool
from tests.environments.images import CONFINED, PATIENCE_S, RELAY, run_in

METRICS = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:7443/metrics').read().decode())"


def running_testnet(out, *arguments):
    command = [sys.executable, "-m", "p2pnode", "testnet", "--json", "--engine", "containers", "--out", str(out)]
    return subprocess.Popen([*command, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def remains(engine, pid):
    """The containers and networks that a process made."""
    mine = ["--filter", f"label=p2pnode.testbed.testnet.testnet={pid}", "--format"]
    lists = ([engine, "ps", "--all", *mine, "{{.Names}}"], [engine, "network", "ls", *mine, "{{.Name}}"])
    return [subprocess.run(each, capture_output=True, text=True, check=True).stdout.split() for each in lists]


def wait_until(condition, event):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"not within {PATIENCE_S:g} s: {event}"
        time.sleep(0.1)


def test_testnet_of_containers_recovers_from_each_fault(engine, tmp_path):
    """Each fault leaves no quorum, so the network cannot finish while containers start, however long they take."""
    faults = [Perturbation(kind=kind, nodes=("node0",), at_step=3, for_s=0.5) for kind in ("kill", "restart", "pause")]
    (tmp_path / "p.toml").write_text(Perturbations(recover_s=PATIENCE_S, perturbation=tuple(faults)).toml())
    with running_testnet(
        tmp_path / "net", "--nodes", "2", "--byzantine", "0", "--steps", "300", "--perturb", str(tmp_path / "p.toml")
    ) as process:
        text, err = process.communicate(timeout=3 * PATIENCE_S)
    assert process.returncode == 0, err
    summary = json.loads(text)
    assert [(node["name"], node["exit"]) for node in summary["honest"]] == [(f"node{i}", 0) for i in range(2)]
    assert summary["accuracy_min"] > 0.6
    assert summary["evidence"] == []
    assert remains(engine, process.pid) == [[], []]


@pytest.mark.parametrize("end", ["interrupted", "killed"])
def test_no_container_outlives_its_testnet(engine, tmp_path, end):
    out = tmp_path / "net"
    homes = [out / f"node{i}" for i in range(2)]
    with running_testnet(out, "--nodes", "2", "--byzantine", "0", "--steps", "100000") as process:
        wait_until(lambda: all(len(list((home / "outbox").glob("*"))) > 1 for home in homes), "a running network")
        assert [len(names) for names in remains(engine, process.pid)] == [2, 1]
        os.kill(process.pid, signal.SIGINT if end == "interrupted" else signal.SIGKILL)
        wait_until(lambda: remains(engine, process.pid)[0] == [], "the end of all containers")
        process.communicate(timeout=PATIENCE_S)
    for home in homes:
        last = json.loads((home / "log.jsonl").read_text().splitlines()[-1])
        assert last["event"] == "node stops", "cleanly"
    if end == "killed":
        with ContainerProvider():
            pass
    assert remains(engine, process.pid) == [[], []]


@pytest.fixture
def start(engine):
    """Starts a container on a network without a way out, and returns its id."""
    network = f"p2pnode-relayed-{os.getpid()}"
    with ExitStack() as stack:
        run_tool([engine, "network", "create", "--internal", network])
        stack.callback(run_tool, [engine, "network", "rm", network])

        def started(*arguments):
            container = run_tool([engine, "create", f"--network={network}", *CONFINED, *arguments]).strip()
            stack.callback(run_tool, [engine, "rm", "--force", "--volumes", container])
            run_tool([engine, "start", container])
            return container

        yield started


def test_relay_image_carries_a_network_of_sites_without_addresses(engine, start, call, tmp_path):
    command = [re.sub(r"\$\{RELAY_ADDRESS.*\}", "relay:7443", word) for word in RELAY["command"]]
    relay = start("--network-alias=relay", RELAY["image"], *command)
    probe = [engine, "exec", relay, *RELAY["healthcheck"]["test"][1:]]
    wait_until(lambda: subprocess.run(probe, capture_output=True, check=False).returncode == 0, "a healthy relay")
    url = run_tool([engine, "exec", relay, "cat", "/home/node/relay/url"]).strip()

    homes, genesis = [tmp_path / name for name in "abc"], tmp_path / "genesis.json"
    for home in homes:
        assert call("keygen", home, "--name", home.name, "--relay", url)[0] == 0
    cards = [home / "card.json" for home in homes]
    assert call("genesis", "new", *cards, "--recipe", "consensus", "--steps", 20, "--out", genesis)[0] == 0
    assert not any(member.get("address") for member in json.loads(genesis.read_text())["members"])
    for home in homes:
        (home / genesis.name).write_bytes(genesis.read_bytes())
    options = [f"--user={os.getuid()}:{os.getgid()}", "--env=OMP_NUM_THREADS=1"]
    nodes = [start(*options, f"--volume={home}:/home/node", IMAGE) for home in homes]

    codes = subprocess.check_output([engine, "wait", *nodes], text=True, timeout=PATIENCE_S).split()
    assert codes == ["0"] * len(homes), (homes[0] / "log.jsonl").read_text()
    (model,) = {(home / "model.safetensors").read_bytes() for home in homes}
    assert all(json.loads((home / "result.json").read_text())["accuracy"] > 0.6 for home in homes)
    metrics = run_tool([engine, "exec", relay, "python", "-c", METRICS])
    assert float(re.search(r"^p2pnode_relay_forwarded_bytes_total (\S+)", metrics, re.MULTILINE)[1]) > len(model)


@pytest.mark.parametrize("image", [IMAGE, RELAY["image"]])
def test_image_has_valid_bytecode(engine, image):
    """Otherwise each start would compile the libraries again, since it cannot write to the image."""
    done = run_in(engine, image, "-vc", "import p2pnode.cli.operate.relay", options=["--entrypoint=python"])
    assert done.returncode == 0, done.stderr
    assert "matches /opt/p2pnode/" in done.stderr
    assert re.findall(r"^# code object from .*\.py$", done.stderr, re.MULTILINE) == []


def test_relay_image_is_small(engine):
    inspect = [engine, "image", "inspect", "--format={{.Size}}"]
    relay, base = (int(run_tool([*inspect, image])) for image in (RELAY["image"], os.environ["BASE_IMAGE"]))
    assert relay - base < 200e6


def test_relay_image_refuses_to_train_and_names_the_remedy(engine):
    done = run_in(engine, RELAY["image"], "simulate", "--train")
    assert done.returncode == EXIT_SETTINGS
    assert re.fullmatch(r"refused this command needs the library \w+, .* Remedy: .*\n", done.stderr)


@pytest.mark.parametrize("image", [IMAGE, RELAY["image"]])
def test_image_runs_without_root_and_keeps_nothing_of_the_build(engine, image):
    script = "id -u; env | grep ^PIP_; find /etc/pip.conf /run/pip /src -type f -size +0"
    assert run_in(engine, image, "-c", script, options=["--entrypoint=sh"]).stdout == "10001\n"
