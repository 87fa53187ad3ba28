"""Only `p2pnode/legacy` and the handshake of a link compare a version or a revision. All other code knows one."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

ALLOWED = (
    "p2pnode/legacy/",
    "p2pnode/network/versions.py",
    "p2pnode/network/dialer.py",
    "p2pnode/network/listener.py",
)

UNRELATED = {
    # Programs
    "p2pnode/testbed/testnet/containers.py": {"version"},
    # IP
    "p2pnode/config/identity/keys.py": {"ip.version"},
    "p2pnode/network/own_address.py": {"ip.version", "stated.version"},
    # Torch's counter of the writes to a tensor
    "p2pnode/loop/guesses/copies.py": {"one._version", "other._version"},
    "p2pnode/training/differential_privacy/isolation.py": {"tensor._version", "version"},
    "p2pnode/training/notices.py": {"own._version"},
}


def name_of(node):
    """The name of a variable or an attribute, or the key by which a value is looked up."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
            return name
        case ast.Call(ast.Attribute(_, "get" | "pop"), [ast.Constant(str(name)), *_]):
            return name
    return ""


def operands_of(node):
    match node:
        case ast.Compare(left, operators, others) if not isinstance(operators[0], ast.Is | ast.IsNot):
            return [left, *others]
        case ast.Call(ast.Name("min" | "max"), arguments):
            return arguments
        case ast.Match(subject):
            return [subject]
    return []


def compared(source):
    """The expressions in a source that name a version or a revision, and are part of a comparison."""
    parts = (part for node in ast.walk(ast.parse(source)) for one in operands_of(node) for part in ast.walk(one))
    return {ast.unparse(part) for part in parts if re.search(r"(?i)(?<![a-z])(version|revision)", name_of(part))}


def test_no_other_code_compares_a_version_or_a_revision():
    found = {}
    for file in (file for package in ("p2pnode", "protocols") for file in (ROOT / package).rglob("*.py")):
        name, source = file.relative_to(ROOT).as_posix(), file.read_text()
        if not name.startswith(ALLOWED) and re.search("(?i)version|revision", source):
            found[name] = compared(source)
    assert {name: parts for name, parts in found.items() if parts} == UNRELATED


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("genesis.revision >= 7", True),
        ("values.get('version') in (2, 3)", True),
        ("int(values['weights_version']) == 2", True),
        ("(mesh.wire_version(peer) or 0) < 3", True),
        ("found != _SEAL_VERSION", True),
        ("max(2, schema.version)", True),
        ("match version:\n case 1: pass", True),
        ("version is None", False),
        ("'version' in values", False),
        ("conversion == 1", False),
    ],
)
def test_each_form_of_a_comparison_is_found(source, is_found):
    assert bool(compared(source)) == is_found
