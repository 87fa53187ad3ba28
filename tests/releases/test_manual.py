"""What the manual of 1.2.0 shows keeps working: its commands, its names and its programs.

`manual/` is an extract of that manual without its page on upgrades. Never make it again from a later manual. If a
change must break a line of it, delete that line, and say in `docs/upgrade.md` what users do instead. `programs.tar.gz`
has the folder `examples`, and in `pages` each block of Python that names p2pnode.

Every command line is parsed. The walkthroughs run the main ones that need one machine and no download.
"""

import ast
import inspect
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

import p2pnode
from p2pnode.testbed.experiments.grid import read
from p2pnode.testbed.testnet.testnet import free_ports
from scripts.public_api import members_of, name_in, resolve
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.releases.test_public_api import names_used_in
from tests.test_docs import found, options, parse

MANUAL = Path(__file__).with_name("manual")
PATIENCE_S = 1500.0
"""The longest command, a search of 200 seeds, takes twelve minutes of a slow core."""

SIMULATE = "p2pnode simulate --train --schedule random --seeds 1"

RUNS = {
    "own_loop": (["p2pnode testnet --nodes 4 --attack ipm=10 --steps 10 -- python examples/own_loop.py"], 0.7),
    "keep_best": (
        ["p2pnode testnet --nodes 4 --attack scores-opposite --keep-best --steps 9 -- python examples/keep_best.py"],
        0.7,
    ),
    "own_cnn": (
        [
            "p2pnode init net --task examples/own_cnn.py:CNN --recipe consensus --steps 5 --lr 0.02 "
            "--address a=ADDRESS",
            "python examples/own_cnn.py net/a",
        ],
        0.7,
    ),
    "wrong_labels": (
        [
            "p2pnode init net --task examples/wrong_labels.py:Net --steps 400 --lr 0.3 --address a=ADDRESS",
            "echo 'evaluate_every = 4' >> net/a/node.toml",
            "python examples/wrong_labels.py net/a",
        ],
        0.6,
    ),
    "own_attack_and_rule": (
        [
            "p2pnode testnet --nodes 5 --steps 20 --attack examples/own_attack.py:exaggerate "
            "--rule examples/own_rule/middle/kernel.py:midrange_of_the_trimmed"
        ],
        0.7,
    ),
    "tiny_transformer": (
        [f"{SIMULATE} --task examples/tiny_transformer.py:task --nodes 1 --byzantine 0 --recipe dsgd --steps 20"],
        0.2,
    ),
}
"""The commands of the examples that need no download, some with fewer steps, and the least accuracy that they print."""


def lines_of(name):
    return [line for line in (MANUAL / name).read_text(encoding="utf-8").splitlines() if not line.startswith("#")]


COMMANDS = lines_of("commands.txt")


def shown(*patterns):
    """For each pattern, the command lines that match it. There must be some."""
    matches = [[line for line in COMMANDS if re.search(pattern, line)] for pattern in patterns]
    assert all(matches), patterns
    return [line for lines in matches for line in lines]


WALKTHROUGHS = {
    "first network": shown("runs/five"),
    "plans": shown(r"plan (?!.*train\.py)"),
    "survival": shown(r"\bcox\b"),
    "sweep": ["python examples/sweep.py"],
    "first testnet": shown("runs/first"),
    "attackers": shown("--steps 60 (--recipe dsgd )?--attack", "runs/flipped"),
    "protection": shown("runs/(hidden|private|shared)", "backdoor --leave-one-out"),
    "own script": shown(r"python examples/(own_loop|keep_best)\.py"),
    "own task": shown(r"testnet --task examples/(own_cnn|ill_conditioned|tiny_transformer)", "runs/wrong"),
    "own attack and rule": shown("own_attack|own_rule"),
    "tables": shown("--table 4.csv", "--table d.csv"),
    "simulation": shown("--seeds 200"),
    "experiment": shown("mine.toml"),
}
"""Command lines that run one after another in one folder."""

LISTED = {name: parts.split() for name, _, parts in (line.partition(":") for line in lines_of("names.txt"))}


@pytest.fixture
def folder(tmp_path, monkeypatch, modules_as_before):  # noqa: F811
    shutil.unpack_archive(MANUAL / "programs.tar.gz", tmp_path)
    shutil.copy(MANUAL / "mine.toml", tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def printed_by(line):
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "COLUMNS": "200"}
    typed = line.replace("ADDRESS", f"127.0.0.1:{free_ports(1)[0]}")
    done = subprocess.run(
        typed, shell=True, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
    return done.stdout


@pytest.mark.parametrize("line", COMMANDS)
def test_command_line_parses(line):
    parse(shlex.split(line))


@pytest.mark.parametrize("command", [name for name in LISTED if name.startswith("p2pnode ")])
def test_command_has_its_options(command):
    assert set(LISTED[command]) <= options(found(command.split())[0])


@pytest.mark.long
@pytest.mark.parametrize("path", [name for name in LISTED if name.startswith("p2pnode.")])
def test_python_name_has_its_parameters_and_members(path):
    thing = resolve(path)
    if parameters := [part.removesuffix("=") for part in LISTED[path] if part.endswith("=")]:
        assert [name for name in inspect.signature(thing).parameters if name in parameters] == parameters
    if members := {part for part in LISTED[path] if not part.endswith("=")}:
        assert members <= set(map(name_in, members_of(thing)))


@pytest.mark.long
def test_every_program_finds_its_names_and_its_calls_fit(folder):
    """This also covers the fragments in the pages, and the examples that need a download."""
    for file in folder.rglob("*.py"):
        text = file.read_text(encoding="utf-8")
        for path in names_used_in(text):
            resolve(path)
        for node in ast.walk(ast.parse(text + "    ..." * text.endswith(":\n"))):
            if isinstance(node, ast.Call) and re.fullmatch(r"p2pnode\.\w+", path := ast.unparse(node.func)):
                keywords = {one.arg: one.value for one in node.keywords if one.arg}
                inspect.signature(resolve(path)).bind(*node.args, **keywords)


@pytest.fixture
def tables(folder):
    """Five sites' tables, under the names that the manual gives them."""
    draw = np.random.default_rng(0)
    for names in ("0a", "1b", "2c", "3d", "4"):
        age, dose = draw.normal(size=(2, 150))
        ill = draw.random(150) < 1 / (1 + np.exp(dose - 2 * age))
        time, event = draw.exponential(np.exp(-age)), draw.random(150) < 0.7
        rows = np.c_[age, dose, ill, time, event]
        for name in names:
            np.savetxt(folder / f"{name}.csv", rows, "%.4g", ",", header="age,dose,ill,time,cens", comments="")


@pytest.mark.long
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "first network" else pytest.mark.nightly) for name in WALKTHROUGHS]
)
def test_commands_succeed_as_printed(name, tables, warm):
    for line in WALKTHROUGHS[name]:
        assert printed_by(line).strip(), line


@pytest.mark.long
@pytest.mark.parametrize("example", RUNS)
def test_example_learns(example, folder, warm):
    lines, least = RUNS[example]
    *_, printed = map(printed_by, lines)
    assert float(re.search(r"(?<! and )accuracy[ │]+([\d.]+)", printed)[1]) > least, printed


@pytest.mark.long
def test_curious_member_reads_the_updates_in_its_home(folder, warm):
    assert int(re.search(r"It traces (\d+) of their 80", printed_by("python examples/curious_member.py"))[1]) > 40


@pytest.mark.parametrize(
    "example", ["banking77_head", "ill_conditioned", "non_iid", "pictures", "private_sites", "signed_mnist"]
)
def test_example_defines_its_task(example, folder, monkeypatch):
    monkeypatch.syspath_prepend(folder / "examples")
    assert isinstance(runpy.run_path(f"examples/{example}.py")["task"].factory(), torch.nn.Module)


def test_every_experiment_has_trials(folder):
    files = list(folder.glob("examples/experiments/*.toml"))
    assert len(files) == 14
    for file in files:
        assert read(file, {"data_dir": str(folder)}).trials, file


def test_programs_of_the_pages_give_what_their_comments_say(folder, capsys):
    runpy.run_path("pages/findings-1.py")
    assert capsys.readouterr().out == "rule.invalid-parameter | choose a number above 0\n"
    aggregate = runpy.run_path("pages/recipes-1.py")["aggregate"]
    assert (bool(aggregate.vector.isfinite().all()), aggregate.dropped) == (True, (3,))
    assert runpy.run_path("pages/recipes-2.py")["RULE"].name == "middle"
    labels = torch.tensor([0] * 60 + [1] * 4)
    given = {"p2pnode": p2pnode, "labels": labels, "data": labels, "DataLoader": torch.utils.data.DataLoader}
    assert len(next(iter(runpy.run_path("pages/unequal-sites-1.py", given)["loader"]))) == 32
