"""`p2pnode testnet --perturb FILE` injects every fault into real processes, and its summary has the outcomes."""

import asyncio
import json
import subprocess
import sys
import time

import pytest

from p2pnode.config.site.home import NetworkFolder
from p2pnode.storage.round_log import log_files
from p2pnode.testbed.testnet.perturbations import Perturbation, Perturbations
from p2pnode.testbed.testnet.perturbed_testnet import PerturbedTestnet
from p2pnode.testbed.testnet.testnet import TestnetConfig
from tests.machines import can_make_hosts

pytestmark = pytest.mark.long


NAMES = tuple(f"node{i}" for i in range(5))

CHECKPOINT = 50
"""The step of the first checkpoint."""

STEPS = 500
"""Four nodes go on while the fifth is down. They must not finish before the last fault, nor take most steps alone."""

RECOVER_S = 120.0
"""For a machine that does other work, too."""


def test_nodes_recover_from_every_fault_in_the_file(tmp_path, warm):
    """In namespaces where this machine can make them; elsewhere without the faults of links."""
    links = can_make_hosts()
    faults = [
        Perturbation(kind="kill", nodes=("node0",), at_step=5, for_s=0.2),
        Perturbation(kind="pause", nodes=("node1", "node2"), at_s=0.1, for_s=0.3),
        Perturbation(kind="power-cut", nodes=("node3",), at_s=0.1, for_s=0.2),
        Perturbation(kind="full", nodes=("node3",), at_s=0.1, for_s=0.2),
        Perturbation(kind="restart", nodes=("node1",), at_s=0.1, for_s=0.1),
        Perturbation(kind="kill", nodes=NAMES, at_step=CHECKPOINT + 10, for_s=0.0),
        Perturbation(kind="liar", nodes=("node4",), at_s=0.1),
    ]
    if links:
        faults[5:5] = [
            Perturbation(kind="partition", nodes=("node0", "node1"), at_step=15, for_s=0.5),
            Perturbation(kind="slow", nodes=("node2",), at_s=0.1, for_s=0.3, megabits=5.0),
        ]
    planned = Perturbations(recover_s=RECOVER_S, perturbation=tuple(faults))
    file, out = tmp_path / "p.toml", tmp_path / "net"
    file.write_text(planned.toml())
    words = ["--out", out, "--perturb", file, "--engine", "netns" if links else "processes", "--json"]
    words += ["--nodes", "5", "--byzantine", "0", "--f", "1", "--attack", "equivocate", "--steps", str(STEPS)]
    done = subprocess.run(
        [sys.executable, "-m", "p2pnode", "testnet", *map(str, words)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)
    assert summary == json.loads((out / "summary.json").read_text())
    assert Perturbations.load(NetworkFolder(out).perturbations) == planned
    assert summary["failures"] == []
    assert [one["kind"] for one in summary["perturbations"]] == [one.kind for one in faults]
    outcomes = {one["kind"]: one["outcome"] for one in summary["perturbations"]}
    for outcome in (one["outcome"] for one in summary["perturbations"]):
        assert 0 <= outcome["first_s"] <= outcome["seconds"] <= RECOVER_S
        assert outcome["missing"] == outcome["lost"] == []
    if links:
        assert outcomes["partition"]["split"] == {"sides": [2, 3], "quorum": 4, "stepped": []}
    assert [(node["name"], node["exit"]) for node in summary["honest"]] == [(name, 0) for name in NAMES[:4]]
    assert {row["accused"] for row in summary["evidence"]} <= {"node4"}
    assert summary["accuracy_min"] >= 0.85
    starts = [
        [event for event in map(json.loads, (out / name / "log.jsonl").open()) if event["event"] == "node starts"]
        for name in NAMES
    ]
    assert [len(each) for each in starts] == [3, 3, 2, 4, 3]
    assert any(each[-1]["model_step"] >= CHECKPOINT for each in starts), "one that catches up may skip it"


class Forgetful(PerturbedTestnet):
    """Its node3 loses its latest rounds in each restart."""

    def _start(self, node):
        if node.name == "node3" and (files := log_files(node.home.rounds)):
            files[-1].unlink()
        super()._start(node)


def test_consensus_certifies_one_model_after_faults_and_forgotten_rounds_are_noticed(tmp_path, warm):
    """Each fault leaves no quorum, so few rounds pass while it lasts."""
    faults = (
        Perturbation(kind="power-cut", nodes=NAMES[:3], at_step=2, for_s=0.0),
        Perturbation(kind="full", nodes=("node0", "node4"), at_s=0.0, for_s=0.0),
        Perturbation(kind="kill", nodes=("node2", "node3"), at_s=0.0, for_s=0.0),
    )
    values = {
        "seed": 0,
        "f": 1,
        "keep_best": True,
        "recipe": {"name": "consensus", "secure_aggregation": True, "overlap": True, "local_steps": 2},
        "training": {"task": "digits", "steps": 44, "local_batch": 16, "momentum": 0.9, "lr": 0.1},
    }
    plan = TestnetConfig(tmp_path / "net", values, len(NAMES), 0, (), None, RECOVER_S, relay=True)
    planned = Perturbations(recover_s=RECOVER_S, perturbation=faults)
    summary = asyncio.run(Forgetful(plan, time.time(), lambda nodes: None, planned, lambda line: None).run())
    assert any(failure.endswith("stored updates") for failure in summary["failures"])
    assert all(failure.startswith("kill of node2, node3: node3 restarted with") for failure in summary["failures"])
    assert all(node["certified"] for node in summary["honest"])
    assert len({node["model_file"] for node in summary["honest"]}) == 1
    assert len({(tmp_path / "net" / name / "model.safetensors").read_bytes() for name in NAMES}) == 1
