"""The trusted core is closed, and SECURITY.md names all of it."""

import ast
import re
import subprocess
import sys

import grimp
import pytest

from scripts.trusted_core import ROOT, ClosedCore, files, listed

PAGE = (ROOT / "SECURITY.md").read_text(encoding="utf-8")


def forbidden_imports(*planted):
    """What the contract finds in a graph that has the core's modules, and only the planted imports."""
    graph = grimp.ImportGraph()
    for module in files():
        graph.add_module(module)
    for importer, imported in planted:
        graph.add_import(importer=importer, imported=imported, line_number=1, line_contents="")
    contract = ClosedCore("trusted", {}, {option: listed(option) for option in ("modules", "libraries")})
    check = contract.check(graph, verbose=False)
    assert check.kept == (not check.metadata["forbidden"])
    return check.metadata["forbidden"]


@pytest.mark.parametrize("outside", ["p2pnode.config.recipe", "p2pnode.updated", "aiohttp", "importlib", "pickle"])
def test_contract_finds_what_the_core_would_reach_indirectly(outside):
    inside = ("p2pnode.node.core", "p2pnode.protocols.rounds.plan"), ("p2pnode.node.core", "math")
    assert forbidden_imports(*inside) == []
    found = forbidden_imports(*inside, ("p2pnode.protocols.rounds.plan", outside))
    assert found == [f"p2pnode.protocols.rounds.plan -> {outside} (l.1)"]


@pytest.mark.long
def test_core_loads_no_other_module_through_its_packages():
    """Python also runs the `__init__.py` of each package above a module, which no import statement shows."""
    importable = [name for name in files() if not name.endswith(".triton")]  # torch's CPU build has no Triton
    code = f"import sys, {', '.join(importable)}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True, cwd=ROOT).split()
    packages = {name[:end] for name in files() for end, character in enumerate(name) if character == "."}
    others = {name for name in loaded if name.startswith("p2pnode")} - files().keys() - packages
    assert others == {
        "p2pnode.system.start_directory",
        "p2pnode.version",
    }


@pytest.mark.long
def test_core_calls_nothing_that_runs_other_code():
    """These calls need no import that the contract forbids."""
    forbidden = re.compile(r"__import__|eval|exec|os\.(system|popen|exec\w+|\w*spawn\w*)|(torch|np)\.load")
    calls = [
        f"{name}:{node.lineno}"
        for name, file in files().items()
        for node in ast.walk(ast.parse(file.read_bytes()))
        if isinstance(node, ast.Call) and forbidden.fullmatch(ast.unparse(node.func))
    ]
    assert calls == []


def named_in(text):
    paths = [ROOT / path for path in re.findall(r"`((?:p2pnode|protocols)/[\w/.]*)`", text)]
    assert [path for path in paths if not path.exists()] == []
    return {file.resolve() for path in paths for file in (path.rglob("*.py") if path.is_dir() else [path])}


def test_order_of_reading_has_exactly_the_files_of_the_core():
    table = "\n".join(re.findall(r"(?m)^\| \d+ \|.*", PAGE))
    assert named_in(table) == {file.resolve() for file in files().values()}
    assert named_in(PAGE) > named_in(table)


def test_page_states_the_size_and_the_libraries_of_the_core():
    stated = int(re.search(r"about ([\d,]+) lines", PAGE)[1].replace(",", ""))
    assert sum(len(file.read_bytes().splitlines()) for file in files().values()) == pytest.approx(stated, rel=0.05)
    assert [library for library in listed("libraries") if f"`{library}`" not in PAGE] == []
