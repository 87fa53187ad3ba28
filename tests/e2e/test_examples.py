"""The examples run as their docstrings describe: real networks with a Byzantine node, which learn."""

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.own_code import modules_as_before  # noqa: F401  a fixture

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[2]
TIMEOUT_S = 300.0
"""An idle machine needs ten seconds."""


def run(*arguments, **environment):
    """The standard output of a Python process."""
    done = subprocess.run(
        [sys.executable, *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        cwd=ROOT,
        env=os.environ | environment,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


SIMULATE = ("simulate", "--train", "--schedule", "random", "--seeds", 1, "--json")


def test_own_model_learns_despite_an_own_attack(tmp_path, warm):
    attack = "examples/own_attack.py:exaggerate"
    options = ("--attack", attack, "--nodes", 5, "--steps", 12, "--evaluations", 1, "--stall", TIMEOUT_S, "--json")
    command = ("testnet", "--task", "examples/own_cnn.py:task", "--out", tmp_path / "net", *options)
    summary = json.loads(run("-m", "p2pnode", *command))
    assert [(node["steps"], node["exit"]) for node in summary["honest"]] == [(12, 0)] * 4
    assert summary["accuracy_min"] > 0.4
    genesis = json.loads((tmp_path / "net" / "genesis.json").read_text())
    assert genesis["training"]["model"]["parameters"] == 13_802
    assert (tmp_path / "net" / "node0" / "model.safetensors.certificate").exists(), "the model has BatchNorm"
    log = [json.loads(line) for line in (tmp_path / "net" / "node4" / "log.jsonl").open()]
    assert [line["attacks"] for line in log if line["event"] == "this node is Byzantine"] == [attack]
    assert not [line for line in log if line["level"] == "error"]


class WithoutDocstrings(ast.NodeTransformer):
    def visit_Expr(self, node):
        return None if isinstance(node.value, ast.Constant) else node


def code_of(text):
    return ast.dump(WithoutDocstrings().visit(ast.parse(text)))


@pytest.mark.parametrize(
    ("page", "file"),
    [
        ("experiments", "sweep.py"),
        ("own-attack", "own_attack.py"),
        ("own-attack", "own_rule/middle/kernel.py"),
    ],
)
def test_the_documentation_shows_the_code_of_the_example(page, file):
    blocks = re.findall(r"```python\n(.*?)```", next((ROOT / "docs").rglob(f"{page}.md")).read_text(), re.DOTALL)
    assert code_of((ROOT / "examples" / file).read_text()) in map(code_of, blocks)


@pytest.mark.usefixtures("modules_as_before")
def test_own_attack_ruins_a_mean(call):
    options = ("--nodes", 5, "--recipe", "trimmed", "--rule", "mean", "--f", 0, "--beyond-the-bound", "--steps", 20)
    code, out, err = call(*SIMULATE, *options, "--attack", ROOT / "examples/own_attack.py:exaggerate")
    assert code == 0, err
    assert json.loads(out)["accuracy_min"] < 0.5


@pytest.mark.nightly
def test_own_rule_is_listed_and_aggregates_once_installed(tmp_path):
    """The files are those of `pip install`."""
    project = tomllib.loads((ROOT / "examples/own_rule/pyproject.toml").read_text())["project"]
    info = tmp_path / "p2pnode_middle-0.1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n")
    points = [
        f"[{group}]\n" + "".join(f"{name} = {place}\n" for name, place in entries.items())
        for group, entries in project["entry-points"].items()
    ]
    (info / "entry_points.txt").write_text("\n".join(points))
    shutil.copytree(ROOT / "examples/own_rule/middle", tmp_path / "middle")
    code = """
import sys
import torch
from p2pnode.aggregation import aggregate_with_info
from p2pnode.cli import run
from p2pnode.cli.study.listing import rows
assert {"name": "middle", "origin": "p2pnode-middle 0.1.0"} in rows("rules")
assert aggregate_with_info("middle", torch.tensor([[1.0], [2.0], [3.0], [7.0], [99.0]]), f=1).vector.tolist() == [4.5]
run(0.0)
"""
    options = ("--nodes", 5, "--recipe", "trimmed", "--rule", "middle", "--attack", "alie", "--steps", 12)
    path = os.pathsep.join([str(tmp_path), str(ROOT)])
    assert json.loads(run("-c", code, *SIMULATE, *options, PYTHONPATH=path))["accuracy_min"] > 0.6
