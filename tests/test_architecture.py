"""Which libraries each part may import. `.importlinter` keeps the layers, and the core free of I/O."""

import ast
import re
import subprocess
import sys
from collections import ChainMap, Counter
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import pytest

ROOT = Path(__file__).parents[1]

ALLOWED = {
    "msgpack": ("p2pnode/network/codec.py",),
    "nacl": ("p2pnode/config/identity/keys.py", "p2pnode/masking/seeds.py"),
    "cryptography": ("p2pnode/config/identity/keys.py", "p2pnode/masking/seeds.py", "benchmarks/overhead/flower.py"),
    "llvmlite": (
        "p2pnode/aggregation/",
        "p2pnode/masking/kernels.py",
        "p2pnode/updates/",
    ),
    "pickle": (),
    "marshal": (),
    "shelve": (),
}


def sources(*packages):
    return [file for package in packages for file in sorted((ROOT / package).rglob("*.py"))]


def imported(file):
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name.split(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module.split(".")[0]


@pytest.mark.long
def test_libraries_are_imported_only_where_allowed():
    for file in sources("p2pnode", "protocols", "benchmarks"):
        name = str(file.relative_to(ROOT))
        for library in set(imported(file)) & set(ALLOWED):
            assert name.startswith(ALLOWED[library]), f"{name} imports {library}"


@pytest.mark.long
def test_protocols_import_only_pure_modules_of_the_standard_library():
    names = {name for file in sources("protocols") for name in imported(file)} - {"p2pnode"}
    assert names <= sys.stdlib_module_names
    assert names.isdisjoint({"asyncio", "io", "logging", "os", "random", "secrets", "socket", "threading", "time"})


@pytest.mark.long
def test_users_own_module_named_protocols_does_not_break_the_import(tmp_path):
    (tmp_path / "protocols.py").write_text("MINE = True\n")
    code = "import protocols, p2pnode.node.core; assert protocols.MINE"
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


def test_torch_load_reads_only_optimisers_and_only_data():
    """It can run code in a file. Checkpoints are safetensors, with the state of a user's optimiser as bytes in them."""
    calls = [(file.name, line) for file in sources("p2pnode") for line in file.open() if "torch.load" in line]
    assert [name for name, line in calls if "weights_only=True" in line] == ["rollback.py"]
    assert len(calls) == 1


def test_tour_of_a_step_uses_the_names_of_the_code():
    names = re.findall(r"`([\w.]+)`", import_module("p2pnode.node.steps").__doc__)
    modules = [name for name in names if name.islower() and "." in name]
    defined = SimpleNamespace(**ChainMap(*(vars(import_module(f"p2pnode.{module}")) for module in modules)))
    in_code = set(names) - {*modules, "trimmed", "p2pnode"}
    assert len(in_code) > 20
    assert all(map(callable, attrgetter(*in_code)(defined)))


def test_ordinary_step_stands_in_the_order_of_its_outline():
    sequence = import_module("p2pnode.protocols.steps.sequence")
    outline = re.findall(r"(?m)^\s+(_\w+)  ", sequence.__doc__)
    assert outline
    assert [name for name in vars(sequence.StepProtocol) if name in outline] == outline


def test_no_folder_has_more_than_twenty_modules():
    """A larger folder needs rooms: subpackages that are named by their job."""
    sizes = Counter(str(file.parent.relative_to(ROOT)) for file in sources("p2pnode", "protocols", "benchmarks"))
    assert {folder: size for folder, size in sizes.items() if size > 20} == {}


def test_every_test_file_mirrors_a_module_or_a_package():
    folders = {f"tests/{package}": package for package in ("benchmarks", "p2pnode", "protocols")}
    mirrored = {
        test: (ROOT / package / test.relative_to(ROOT / folder)).with_name(test.stem.removeprefix("test_"))
        for folder, package in folders.items()
        for test in (ROOT / folder).rglob("test_*.py")
    }
    assert [str(test) for test, of in mirrored.items() if not of.with_suffix(".py").exists() and not of.is_dir()] == []
