"""`p2pnode testnet` as a user types it, with real processes, sockets, files and signals."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import pytest

from p2pnode import __version__
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.testbed.testnet.testnet import free_ports
from tests.machines import require_linux
from tests.running_nodes import model, run_homes

PATIENCE_S = 240.0  # only for failing tests

STOP_S = 45.0
"""Limit for a node to end after SIGTERM. An idle machine needs 5 s, and the grace period is 60 s."""

CHOSEN = ["version", "nodes", "byzantine", "f", "recipe", "differences", "collusion", "exchanges", "task"]
CHOSEN += ["attack", "engine", "relay", "seed", "steps"]
SPEED = ["seconds", "startup_seconds", "steps_per_second"]
PLACED = ["devices", "device_notes"]
LEARNED = ["accuracy_min", "accuracy_mean", "disagreement", "scores", "data_notes"]
LEARNED += ["honest", "attackers", "evidence", "proofs", "account", "lowered", "failures"]
HONEST = [
    "name",
    "accuracy",
    "loss",
    "metrics",
    "privacy",
    "steps",
    "failure",
    "certified",
    "bytes_sent",
    "bytes_received",
    "peak_rss_mib",
    "used_by_peers",
    "calibration",
    "roc",
    "choice",
    "verdicts",
    "findings",
    "model_file",
    "exit",
]


@contextmanager
def command(*arguments):
    """A running command, which ends with the block."""
    words = [sys.executable, "-m", "p2pnode", *map(str, arguments)]
    process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        if process.poll() is None:
            process.terminate()
        process.communicate(timeout=PATIENCE_S)


def finish(process, seconds=PATIENCE_S):
    """(exit code, standard output, standard error) of a command that ends by itself."""
    out, err = process.communicate(timeout=seconds)
    return process.returncode, out, err


def running_testnet(out, *arguments):
    return command("testnet", "--json", "--out", out, *arguments)


def summary_of(process, out):
    code, text, err = finish(process)
    assert code == 0, err
    summary = json.loads(text)
    assert summary == json.loads((out / "summary.json").read_text())
    return summary


def wait_until(condition, event, seconds=PATIENCE_S):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds:g} s: {event}"
        time.sleep(0.05)


def log_of(home):
    """The events in the node's log, without a last line that is not complete."""
    path = home / "log.jsonl"
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    return [json.loads(line) for line in lines if line.endswith("\n")]


def peers(home, event):
    """The peers that the log names with an event."""
    return {line["peer"] for line in log_of(home) if line["event"] == event}


def pid_of(home):
    return int((home / "pid").read_text())


def process_stat(pid):
    """State and parent of a process; None after its end."""
    require_linux()
    try:
        state, parent = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[:2]
    except FileNotFoundError, ProcessLookupError:
        return None
    return None if state in "ZX" else int(parent)


def test_testnet_survives_and_proves_the_default_attack(tmp_path, call, warm):
    """With the patience, each step counts all honest nodes, so the accuracy does not follow the machine's load."""
    out = tmp_path / "net"
    with running_testnet(out, "--steps", 50, "--patience", 30) as process:
        summary = summary_of(process, out)
    assert list(summary) == CHOSEN + PLACED + SPEED + LEARNED
    assert not summary["failures"]
    assert [list(node) for node in summary["honest"]] == [HONEST] * 6
    exchange = {
        "what": "model",
        "broadcast": "signed-echo",
        "gathered": 6,
        "rule": "judged-trimmed-mean",
        "sub_rounds": 1,
    }
    chosen = [7, 1, 1, "trimmed", None, 0, [exchange], "digits", "alie,equivocate=25", "processes", None, 0, 50]
    assert [summary[key] for key in CHOSEN] == [__version__, *chosen]
    accuracies = [node["accuracy"] for node in summary["honest"]]
    assert summary["accuracy_min"] == min(accuracies) >= 0.9
    assert summary["accuracy_mean"] == pytest.approx(sum(accuracies) / 6)
    assert 0 <= summary["disagreement"] < 0.1
    assert 0 < summary["startup_seconds"] < summary["seconds"]
    assert summary["steps_per_second"] > 0
    for node in summary["honest"]:
        assert (node["steps"], node["exit"]) == (50, 0)
        assert node["bytes_sent"] > 50 * 6 * 4 * 1000
        assert node["bytes_received"] > 50 * 5 * 4 * 1000
        _check_history(json.loads((out / node["name"] / "history.json").read_text()), node["name"])
    _check_evidence(summary["evidence"], out, call)
    [attacker] = summary["attackers"]
    assert attacker["name"] == "node6"
    # The order of arrivals decides the exact count, and the clock decides which vectors a node examines for `excluded`.
    # `tests/simulation/test_learning.py` bounds both for fixed seeds.
    assert 0 < attacker["aggregated"] < 40, "its vectors count until its ban"


def test_testnet_of_consensus_certifies_one_model_under_attack(tmp_path, call, warm):
    """Each update of the attacker would ruin a plain mean."""
    out, attack = tmp_path / "net", "ipm=100"
    with running_testnet(out, "--recipe", "consensus", "--nodes", 4, "--attack", attack, "--steps", 20) as process:
        summary = summary_of(process, out)
    assert not summary["failures"]
    assert [(node["steps"], node["certified"], node["exit"]) for node in summary["honest"]] == [(20, True, 0)] * 3
    assert summary["attackers"][0]["aggregated"] > 0
    assert summary["accuracy_min"] >= 0.85
    assert summary["disagreement"] == 0
    assert call("export", out / "node0", tmp_path / "model.safetensors")[0] == 0
    assert call("verify-model", tmp_path / "model.safetensors", "--genesis", out / "genesis.json")[0] == 0


@pytest.mark.long
def test_calm_testnet_of_consensus_repeats_its_model(tmp_path, warm):
    """Among unlike sites, the judges' secrets change their opinions, and so the model."""
    options = ["--recipe", "consensus", "--nodes", 5, "--byzantine", 0, "--f", 1, "--alpha", 0.3, "--steps", 30]

    def trained(out):
        with running_testnet(out, *options, "--seed", 1, "--patience", 30) as process:
            summary_of(process, out)
        return model(Home(out / "node0")).tobytes()

    assert trained(tmp_path / "first") == trained(tmp_path / "second")


@pytest.mark.long
def test_proven_equivocator_is_expelled_and_the_others_learn_on(tmp_path, warm):
    out = tmp_path / "net"
    with running_testnet(out, "--nodes", 5, "--attack", "equivocate", "--expel", "--steps", 60) as process:
        summary = summary_of(process, out)
    assert summary["accuracy_min"] >= 0.9
    assert [(proof["accused"], proof["expelled"]) for proof in summary["proofs"]] == [("node4", True)]
    for node in summary["honest"]:
        assert (node["steps"], node["exit"]) == (60, 0)
        genesis = Genesis.load(out / node["name"] / "genesis.json")
        assert ([member.name for member in genesis.members], genesis.f) == ([f"node{i}" for i in range(4)], 0)


def _check_history(history, name):
    assert history["name"] == name
    assert [step["step"] for step in history["steps"]] == list(range(50))
    assert history["measured"][-1]["step"] == 50
    assert [proof["accused"] for proof in history["evidence"]] == ["node6"]
    views = [view for step in history["steps"] if (view := step["exchanges"][0])["looked"]]
    assert views
    assert all(view["distance"][history["members"].index(name)] is not None for view in views)
    assert all(6 - view["distance"][:6].count(None) >= 5 for view in views)


def _check_evidence(evidence, out, call):
    """Anyone with the genesis can verify it, and no changed copy passes."""
    assert {(row["accused"], row["fault"]) for row in evidence} == {("node6", "equivocated")}
    assert all(peers(out / f"node{i}", "fault") <= {"node6"} for i in range(6))
    genesis = out / "genesis.json"
    for row in evidence[:2]:
        code, text, _ = call("verify-evidence", row["file"], "--genesis", genesis, "--json")
        assert (code, json.loads(text)["accused"]) == (0, "node6")
    proof = Path(evidence[0]["file"]).read_bytes()
    changed = out / "changed"
    for place in (len(proof) // 2, len(proof) - 1):
        changed.write_bytes(proof[:place] + bytes([proof[place] ^ 1]) + proof[place + 1 :])
        code, _, err = call("verify-evidence", changed, "--genesis", genesis)
        assert code == 1
        assert "proves nothing" in err


@pytest.mark.long
@pytest.mark.parametrize("end", ["interrupt the command", "kill the command", "kill the fork server"])
def test_testnet_serves_its_page_and_no_node_outlives_it(tmp_path, end):
    out = tmp_path / "net"
    homes = [out / f"node{i}" for i in range(2)]
    with running_testnet(out, "--nodes", 2, "--byzantine", 0, "--steps", 100_000, "--page") as process:
        _check_page(process.stderr.readline())
        pids = [pid_of(home) for home in homes]
        fork_server = process_stat(pids[0])
        assert process_stat(fork_server) == process.pid
        if end == "interrupt the command":
            process.send_signal(signal.SIGINT)
        else:
            os.kill(process.pid if end == "kill the command" else fork_server, signal.SIGKILL)
        wait_until(lambda: not any(map(process_stat, [*pids, fork_server])), f"the end of {pids}", STOP_S)
        code, _, err = finish(process)
    if end == "interrupt the command":
        assert code == 130
        assert f"all nodes were stopped; {out} has their checkpoints" in err or "before they completed a step" in err
    if end == "kill the fork server":
        assert code == 1
        assert "the process that starts the nodes was killed" in err
        return
    for home in homes:
        assert log_of(home)[-1]["event"] == "node stops", "cleanly"
        assert (home / "checkpoint.safetensors").exists()
        assert not (home / "pid").exists()


def _check_page(line):
    """Wait until the page whose address the command printed shows all nodes at work."""
    word, address = line.split()
    assert (word, address[:17]) == ("page", "http://127.0.0.1:")

    def get(path):
        with urllib.request.urlopen(address + path, timeout=PATIENCE_S) as answer:
            return answer.read().decode()

    assert "<title>p2pnode</title>" in get("")
    wait_until(lambda: all(node["status"].get("step", 0) > 2 for node in json.loads(get("status"))["nodes"]), "steps")
    history = json.loads(get("history?node=node1&since=1"))
    assert (history["name"], history["steps"][0]["step"]) == ("node1", 1)


@pytest.mark.long
def test_network_runs_by_hand_and_a_waiting_node_stops_beside_a_hanging_peer(tmp_path, call):
    names = [f"hand{i}" for i in range(3)]
    homes = [tmp_path / "net" / name for name in names]
    addresses = [f"--address={name}=127.0.0.1:{port}" for name, port in zip(names, free_ports(3), strict=True)]
    code, text, err = call("init", tmp_path / "net", *addresses, "--steps", 10)
    assert code == 0, err
    assert all(name in text for name in names)
    with command("run", homes[0], "--json") as first, command("run", homes[1], "--json") as second:
        # A step needs all three nodes.
        wait_until(lambda: peers(homes[0], "connected") == {"hand1"}, "a link")
        code, text, err = call("status", homes[0], "--json")
        status = json.loads(text)
        assert (code, status["name"], status["step"], status["steps"]) == (0, "hand0", 0, 10)
        assert status["connected"] == ["hand1"]
        os.kill(second.pid, signal.SIGSTOP)
        first.terminate()
        assert finish(first, STOP_S)[0] == 0
        os.kill(second.pid, signal.SIGCONT)
        asyncio.run(run_homes([Home(homes[0]), Home(homes[2])]))  # not as processes, to save time
        code, text, err = finish(second)
    assert code == 0, err
    events = [json.loads(line) for line in text.splitlines()]
    assert {event["node"] for event in events} == {"hand1"}
    assert events[-1]["event"] == "node stops"
    assert events == log_of(homes[1])
    assert not (homes[1] / "pid").exists()
    assert [json.loads((home / "result.json").read_text())["steps"] for home in homes] == [10] * 3
    code, text, _ = call("status", homes[1])
    assert (code, text.splitlines()[0]) == (1, "finished      hand1 has finished its run.")
