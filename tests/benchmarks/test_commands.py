"""Most measurements are too long for a test, so these check without running them that each can start."""

import ast
import pkgutil
import re
from pathlib import Path

import pytest
from typer.main import get_command

from benchmarks.app import app
from benchmarks.commands import MODULES, register_commands

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[2]
SOURCES = {file: ast.parse(file.read_text()) for file in sorted((ROOT / "benchmarks").rglob("*.py"))}


def file_of(module):
    return ROOT.joinpath(*module.split(".")).with_suffix(".py")


def test_every_command_can_be_built():
    register_commands()
    assert len(get_command(app).commands) >= len(MODULES)


def test_every_module_with_a_command_is_listed():
    """Another module's import can register a command, too, so the test above does not notice each omission."""
    assert set(map(file_of, MODULES)) == {file for file in SOURCES if "@app.command" in file.read_text()}


def names_in(*packages):
    """Returns the strings of the source that are a dotted name in one of these packages."""
    texts = {str(node.value) for tree in SOURCES.values() for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    return sorted(text for text in texts if re.fullmatch(rf"({'|'.join(packages)})(\.\w+)+", text))


def test_every_module_that_is_started_or_imported_by_name_exists():
    modules = names_in("benchmarks", "tests")
    assert "benchmarks.support.measured_node" in modules
    assert [module for module in modules if not file_of(module).is_file()] == []


def test_everything_that_is_patched_by_name_exists():
    for name in names_in("p2pnode"):
        assert pkgutil.resolve_name(name)


def paths_from(file):
    """Yields the value of each expression that begins with `Path(__file__)`, such as `Path(__file__).parent / "x"`."""
    waiting = [SOURCES[file]]
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.expr) and (code := ast.unparse(node)).startswith("Path(__file__)"):
            yield eval(code, {"Path": Path, "__file__": str(file)})
        else:
            waiting += ast.iter_child_nodes(node)


def test_every_path_from_a_module_leads_to_a_file_or_to_the_root():
    paths = {path for file in SOURCES if "__file__" in file.read_text() for path in paths_from(file)}
    assert ROOT / "benchmarks/support/wide_task.py" in paths
    assert {path for path in paths if not path.is_file()} == {ROOT, ROOT / ".venv-flower"}
