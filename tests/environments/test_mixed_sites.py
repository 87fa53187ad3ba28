"""Sites with the oldest libraries and sites with the newest certify the same bytes. `.ci/floors` runs this."""

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pnode.config.site.home import Home
from p2pnode.testbed.testnet.provider import free_ports

ROOT = Path(__file__).parents[2]
PYTHONS = NEW, OLD = [ROOT / name / "bin/python" for name in (".venv", ".venv-floors")]
PATIENCE_S = 240

EITHER = 'shift $((P2PNODE_INDEX % 2)); echo "$1" > "$P2PNODE_HOME/python"; exec "$1" "$0"'
"""Runs a script with the first or second Python, by the site's number."""


def p2pnode(python, *arguments):
    command = [python, "-m", "p2pnode", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def assert_one_certified_model(homes, accuracy):
    assert len({home.model.read_bytes() for home in homes}) == 1
    for position, home in enumerate(homes):
        result = json.loads(home.result.read_text())
        assert (result["certified"], result["failure"]) == (True, None)
        assert result["accuracy"] > accuracy
        assert all(result["aggregated"].get(other.path.name) for other in homes)
        if position < 2:  # each environment checks the other's file
            p2pnode(PYTHONS[1 - position], "verify-model", home.model, "--genesis", home.genesis)


def test_environments_differ():
    code = "import sys, importlib.metadata as m; print(*map(m.version, sys.argv[1:]))"
    libraries = ["torch", "numpy", "llvmlite", "pydantic", "safetensors", "pyarrow"]
    new, old = (subprocess.check_output([python, "-c", code, *libraries]).split() for python in PYTHONS)
    assert all(one != other for one, other in zip(new, old, strict=True))


@pytest.mark.parametrize("options", ["--nodes 4 --codec int2", "--nodes 5 --secure-aggregation --keep-best"])
def test_scripts_under_attack(tmp_path, warm, options):
    script = ["sh", "-c", EITHER, ROOT / "examples/own_loop.py", *PYTHONS]
    p2pnode(NEW, "testnet", *options.split(), "--attack=ipm=10", "--steps=12", f"--out={tmp_path}/net", "--", *script)
    homes = [Home(path) for path in sorted(tmp_path.glob("net/node*"))[:-1]]
    assert {(home.path / "python").read_text().strip() for home in homes} == set(map(str, PYTHONS))
    assert_one_certified_model(homes, 0.8)


def test_tables_of_a_genesis_from_the_oldest_libraries(tmp_path, warm):
    rows = "".join(f"{row % 7},{row * 37 % 101 / 7},{'rgb'[row % 3]},{'ab'[row % 7 > 3]}\n" for row in range(400))
    (table := tmp_path / "t.csv").write_text(f"x,z,colour,kind\n{rows}")
    addresses = [f"--address={name}=127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)]
    p2pnode(OLD, "init", tmp_path / "net", *addresses, *[f"--table={table}"] * 2, "--target=kind", "--model=mlp")
    homes = [Home(tmp_path / "net" / name) for name in "ab"]
    with ExitStack() as running:
        nodes = []
        for python, home in zip(PYTHONS, homes, strict=True):
            nodes.append(running.enter_context(subprocess.Popen([python, "-m", "p2pnode", "run", home.path])))
            running.callback(nodes[-1].kill)
        assert [node.wait(PATIENCE_S) for node in nodes] == [0, 0]
    assert_one_certified_model(homes, 0.9)
