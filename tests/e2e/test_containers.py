"""A testnet in real containers learns, recovers from faults, and leaves no container, however it ends."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from p2pnode.errors import ConfigError
from p2pnode.testbed.testnet.containers import IMAGE, ContainerProvider
from p2pnode.testbed.testnet.perturbations import Perturbation, Perturbations

ROOT = Path(__file__).parents[2]
PATIENCE_S = 120.0

SOURCE = """
import hashlib, pathlib, p2pnode.protocols
files = {f for p in (p2pnode, p2pnode.protocols) for f in pathlib.Path(p.__file__).parent.rglob("*.py")}
print(hashlib.sha256(b"".join(sorted(f.read_bytes() for f in files))).hexdigest())
"""


@pytest.fixture(scope="module")
def engine():
    """The container engine's command, if it has an image of this very source."""
    try:
        tool = ContainerProvider()._tool
    except ConfigError as error:
        pytest.skip(str(error))
    command = [tool, "run", "--rm", "--pull=never", "--network=none", "--entrypoint=python", IMAGE, "-c", SOURCE]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    if done.stdout != subprocess.check_output([sys.executable, "-c", SOURCE], cwd=ROOT, text=True):
        pytest.skip(f"the image {IMAGE} has another source: build it again")
    return tool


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


def test_containers_learn_recover_and_prove_the_attack(engine, tmp_path):
    faults = [Perturbation(kind=kind, nodes=("node0",), at_step=3, for_s=0.5) for kind in ("kill", "restart", "pause")]
    (tmp_path / "p.toml").write_text(Perturbations(recover_s=PATIENCE_S, perturbation=tuple(faults)).toml())
    with running_testnet(
        tmp_path / "net", "--nodes", "5", "--steps", "60", "--perturb", str(tmp_path / "p.toml")
    ) as process:
        text, err = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 0, err
    summary = json.loads(text)
    assert [(node["name"], node["exit"]) for node in summary["honest"]] == [(f"node{i}", 0) for i in range(4)]
    assert summary["accuracy_min"] > 0.6
    assert {(row["accused"], row["fault"]) for row in summary["evidence"]} == {("node4", "equivocated")}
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
