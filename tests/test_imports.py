"""No module depends on what was imported before it. The search reads the source, so it needs no process for each."""

import ast
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp
import pytest

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[1]

MAY_USE_LOADED_MODULES = {
    "p2pnode.node.final_weights.pretrained": "finds peft, which made the model",
    "p2pnode.system.last_collection": "finds Triton, whose classes must be freed at the exit",
    "p2pnode.system.start_directory": "finds the script's file",
    "p2pnode.testbed.testnet.fork_server": "lists what a task has imported",
    "p2pnode.training.datasets.randomness": "finds the module of an object's class",
    "p2pnode.extensions.user_code": "imports the user's files",
}
"""Whose functions may use `sys.modules`, and for what. None chooses a behaviour by it."""


@cache
def modules():
    """The source of each module, by its name."""
    files = [file for package in ("p2pnode", "protocols") for file in (ROOT / package).rglob("*.py")]
    paths = {file: file.relative_to(ROOT).with_suffix("").parts for file in files}
    return {
        f"p2pnode.{'.'.join(parts).removeprefix('p2pnode.')}".removesuffix(".__init__"): file.read_bytes()
        for file, parts in paths.items()
    }


def at_import(node):
    """The parts of a module that run when it is imported."""
    yield node
    if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        parts = node.orelse
    else:
        parts = () if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else ast.iter_child_nodes(node)
    for part in parts:
        yield from at_import(part)


def packages_of(name):
    return {name[:end] for end, character in enumerate(name) if character == "."}


def needs(name, sources):
    """The modules that must be complete for this one. Its own packages count only if it takes a name from them."""
    for node in at_import(ast.parse(sources[name])):
        if isinstance(node, ast.ImportFrom):
            inner = (f"{node.module}.{alias.name}" for alias in node.names)
            named = {each if each in sources else node.module for each in inner}
        else:
            named = {alias.name for alias in node.names} - packages_of(name) if isinstance(node, ast.Import) else ()
        for each in named:
            yield from {each, *packages_of(each) - packages_of(name) - {name}} & sources.keys()


def require_no_circle(sources):
    TopologicalSorter({name: set(needs(name, sources)) for name in sources}).prepare()


def test_no_imports_form_a_circle():
    require_no_circle(modules())


def test_no_circle_hides_in_functions_or_behind_type_checking():
    """The root is exempt: it only lists the public names, and every module is below it."""
    graph = grimp.build_graph("p2pnode", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules - {"p2pnode"}}
    TopologicalSorter(imports).prepare()


@pytest.mark.parametrize(
    "sources",
    [
        {"a": "from b import x", "b": "if True: import a"},
        {"a": "from b.inner import x", "b": "from a import y", "b.inner": ""},
        {"a": "from a import inner", "a.inner": "from a import x"},
    ],
)
def test_search_finds_a_circle(sources):
    with pytest.raises(CycleError):
        require_no_circle(sources)


def test_no_behaviour_depends_on_the_modules_that_are_loaded():
    def asks(nodes):
        return any(isinstance(node, ast.Attribute) and ast.unparse(node) == "sys.modules" for node in nodes)

    trees = {name: ast.parse(source) for name, source in modules().items() if b"sys.modules" in source}
    assert [name for name, tree in trees.items() if asks(at_import(tree))] == []
    assert {name for name, tree in trees.items() if asks(ast.walk(tree))} <= MAY_USE_LOADED_MODULES.keys()


@pytest.mark.parametrize("name", ["study.testnet", "inspect.testnet_folder", "inspect.report"])
def test_commands_that_compute_no_tensors_do_not_import_torch(name):
    """Importing torch takes seconds, which each testnet would add before it prints its summary."""
    sources, seen, waiting = modules() | {"torch": b""}, set(), {f"p2pnode.cli.{name}"}
    while waiting:
        seen.add(module := waiting.pop())
        waiting |= set(needs(module, sources)) - seen
    assert len(seen) > 20
    assert "torch" not in seen
