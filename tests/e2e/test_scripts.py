"""Training scripts as real processes."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from p2pnode.testbed.testnet.provider import free_ports
from tests.loopback import PATIENCE_S, until
from tests.loops import Loop, a_model, homes_for, results, started

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[2]

RANK = """
import itertools, os, pathlib, sys, torch
from safetensors.torch import save_file
from p2pnode.config.site.home import Home
from tests.loops import Loop, a_model

folder, rank = pathlib.Path(sys.argv[1]), int(os.environ["RANK"])
torch.distributed.init_process_group("gloo")
loop = Loop(a_model(), 10 + rank)
loop.model = torch.nn.parallel.DistributedDataParallel(loop.model)

def evaluate(model):
    weights = [torch.empty_like(loop.vector) for _ in range(2)]
    torch.distributed.all_gather(weights, loop.vector)
    return {"loss": Loop(model).loss(), "apart": (weights[0] - weights[1]).abs().max()}

with loop.attach(Home(folder / "node3"), evaluate=evaluate) as network:
    first = network.round
    for step in itertools.takewhile(lambda _: not network.finished, itertools.count(1)):
        with loop.model.no_sync():
            loop.loss().backward()
        loop.train()
        assert first or step != 4 or network.round == 0, "this step hands over the update, and does not wait"
        assert evaluate(a_model())["apart"] == 0
save_file({"model": loop.vector}, folder / f"rank{rank}.final")
torch.distributed.destroy_process_group()
"""

COUNTS = """
import os, p2pnode, torch

model = torch.nn.Linear(3, 2)
part = p2pnode.shard([0, 1] * 10)
with p2pnode.attach(model, None, "a-real-home", steps=30) as network:
    for _ in range(31):
        model.weight.data += 0.001
        network.step()
network.report(loss=model.weight.norm(), nodes=int(os.environ["P2PNODE_NODES"]), samples=len(part))
"""


@contextmanager
def torchrun(folder):
    (folder / "rank.py").write_text(RANK)
    options = ["--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_ports(1)[0]}"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, folder / "rank.py", folder]
    loopback = "lo0" if sys.platform == "darwin" else "lo"
    path = os.pathsep.join([str(ROOT), os.environ["PYTHONPATH"]])
    with subprocess.Popen(command, env={**os.environ, "PYTHONPATH": path, "GLOO_SOCKET_IFNAME": loopback}) as site:
        try:
            yield site
        finally:
            site.terminate()


@pytest.mark.nightly
def test_member_of_two_ranks_learns_with_three_others_is_killed_and_comes_back(tmp_path, warm):
    model, rounds, allowed = a_model(), [0, 0, 0], [5]
    homes = homes_for(model, tmp_path, 4, 1, rounds=16, patience=PATIENCE_S, overlap=True)

    def site(index):
        loop = Loop(model, index)
        with loop.attach(homes[index]) as network:
            while not network.finished:
                rounds[index] = network.round
                loop.train() if network.round < allowed[0] else time.sleep(0.05)
        return loop, network.result

    def wait(true):
        asyncio.run(until(true))

    with torchrun(tmp_path) as first:
        wait(homes[3].admin.exists)
        others = [started(site, index) for index in range(3)]
        wait(lambda: min(rounds) == 5)
        os.kill(int(homes[3].pid.read_text()), signal.SIGKILL)
        assert first.wait(PATIENCE_S) != 0
    allowed[0] = 9
    wait(lambda: min(rounds) == 9)
    links = homes[3].log.read_text().count('"connected"')
    with torchrun(tmp_path) as second:
        wait(lambda: homes[3].log.read_text().count('"connected"') >= links + 3)
        allowed[0] = 16
        assert second.wait(PATIENCE_S) == 0
    ends = results(others)
    loop, result = ends[0]
    finals = [load_file(tmp_path / f"rank{rank}.final")["model"] for rank in (0, 1)] + [one.vector for one, _ in ends]
    assert all(torch.equal(final, loop.vector) for final in finals)
    assert 10 <= result.aggregated["node3"] <= 13, "it counted before and after, and missed the rounds between"
    assert loop.loss(500) < Loop(model).loss(500) / 10
    own = json.loads(homes[3].result.read_text())
    assert {each["own"]["metrics"]["apart"] for each in own["scores"]["rounds"] if each["own"]} == {0}
    assert (own["certified"], 0 < own["computing_share"] <= 1) == (True, True)


def test_testnet_reports_loops_that_end_early(call, tmp_path, warm):
    script = COUNTS.replace("range(31)", "range(10)")
    options = ("--nodes", 2, "--f", 0, "--attack", "random")
    code, _, err = call("testnet", "--out", tmp_path, *options, "--", sys.executable, "-c", script)
    assert code == 0, err
    assert ("output.txt" in err, "fills the table" in err) == (True, False), "the script has filled the table"
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["attackers"][0]["exchanges"] == 3
    assert "the loop has ended with 1 rounds to go" in summary["script_notes"][0]


def test_testnet_runs_a_script_with_a_byzantine_member(call, tmp_path, warm):
    """Two members tolerate nobody, so the attack shows in the loss that the script reports after its block."""
    options = ("--nodes", 2, "--f", 0, "--rule", "mean", "--attack", "random", "--alpha", 1, "--json")
    code, out, err = call("testnet", "--out", tmp_path, *options, "--", sys.executable, "-c", COUNTS)
    assert code == 0, err
    summary = json.loads(out)
    assert (summary["recipe"], summary["attackers"][0]["aggregated"]) == ("consensus", 3)
    assert "undone" in summary["script_notes"][0]
    assert summary["honest"][0]["metrics"] == {"nodes": 2, "samples": pytest.approx(10, abs=1)}
    assert summary["honest"][0]["loss"] > 10
    assert "no effect" not in err
    assert call("export", tmp_path / "node0", tmp_path / "model.safetensors")[0] == 0
    assert load_file(tmp_path / "model.safetensors")["weight"].norm() == summary["honest"][0]["loss"]
