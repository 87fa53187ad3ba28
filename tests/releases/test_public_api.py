"""The code has the API that `scripts/public_api.txt` lists, and that list has every name that users are shown."""

import inspect
import re
from importlib import import_module
from pathlib import Path

import pytest

from scripts.public_api import entries, fields_of, line_of, members_of, resolve

ROOT = Path(__file__).parents[2]
LISTED = {entry.path: entry for entry in entries()}

CHANGED = (
    "Users rely on the lines of scripts/public_api.txt. Remedy: restore the code. If every earlier use still works, "
    "update the line, and run scripts/docs reference"
)
UNLISTED = "Remedy: keep these internal, or add them to scripts/public_api.txt and run scripts/docs reference"

IMPORT = re.compile(r"^\s*from (p2pnode[\w.]*) import (\([^)]*\)|.*)", re.MULTILINE)


@pytest.mark.long
@pytest.mark.parametrize("path", LISTED)
def test_listed_name_has_its_signature_and_members(path):
    entry, thing = LISTED[path], resolve(path)
    if "(" in entry.line or not inspect.isclass(thing):
        assert line_of(path, thing) == entry.line, CHANGED
    if entry.attributes or entry.methods:
        assert {*entry.attributes, *entry.methods} <= set(members_of(thing)), CHANGED
        if listed_fields := [name for name in entry.attributes if name in fields_of(thing)]:
            assert fields_of(thing) == listed_fields, CHANGED


@pytest.mark.parametrize("package", ["p2pnode", "p2pnode.aggregation", "p2pnode.taggants"])
def test_exported_name_is_listed(package):
    paths = [f"{package}.{name}" for name in import_module(package).__all__]
    assert [line_of(path, resolve(path)) for path in paths if path not in LISTED] == [], UNLISTED


@pytest.mark.parametrize("path", [path for path in LISTED if re.fullmatch(r"p2pnode\.[A-Z]\w+", path)])
def test_class_of_the_top_level_has_no_unlisted_member(path):
    listed = {*LISTED[path].attributes, *LISTED[path].methods}
    assert [line for line in members_of(resolve(path)) if line not in listed] == [], UNLISTED


def names_used_in(text):
    """Yields the dotted paths that a page or program imports from p2pnode, or calls by their whole path."""
    for module, names in IMPORT.findall(text):
        for name in re.findall(r"(\w+)(?: as \w+)?", re.sub(r"#.*", "", names)):
            yield f"{module}.{name}"
    yield from re.findall(r"\b(p2pnode(?:\.\w+)+)\(", text)


def test_name_that_the_manual_or_an_example_uses_is_listed():
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]
    used = {path: file.name for file in files for path in names_used_in(file.read_text())}
    assert {"p2pnode.attach", "p2pnode.taggants.sign"} <= used.keys()
    assert {path: file for path, file in used.items() if path not in LISTED} == {}, UNLISTED
