"""Every key of the JSON that p2pnode hands out is documented, and a misspelt one is found before it runs.

Tests that run a network anyway check its outputs against their types, with `tests.outputs.mismatches`.
"""

import ast
import pkgutil
import re
import subprocess
import sys
from dataclasses import fields
from importlib import import_module
from pathlib import Path
from typing import get_type_hints, is_typeddict

import pytest

from p2pnode import outputs
from p2pnode.outputs.status import LastMessageJson, MissingPeerJson
from scripts.reference_outputs import OUTPUTS, described_by, listed, meanings
from tests.outputs import mismatches

PACKAGE = Path(outputs.__file__).parents[1]
MODULES = [import_module(one.name) for one in pkgutil.iter_modules(outputs.__path__, "p2pnode.outputs.")]
TYPES = {one for module in MODULES for name, one in vars(module).items() if is_typeddict(one) and name[0] != "_"}

OTHER_KEYS = {"Accept", "NO_PROXY", "no_proxy", "event", "model_step", "node", "pid", "refused", "since", "stop_after"}
OTHER_KEYS |= {
    "attacks",
    "byzantine",
    "certify",
    "keep_best",
    "level",
    "ready",
    "rollback",
    "score_every",
    "scratch_bytes",
}
"""The keys that readers of outputs get from other dictionaries."""


def test_every_key_is_documented_and_no_other():
    wrong = {kind.__name__: meanings(kind).keys() ^ get_type_hints(kind).keys() for kind in listed()}
    assert len(wrong) > 50
    assert {name: keys for name, keys in wrong.items() if keys} == {}


def test_type_that_mirrors_a_dataclass_has_its_fields():
    mirrors = {kind: of for kind in TYPES if (of := described_by(kind)) is not kind}
    assert mirrors
    for kind, of in mirrors.items():
        assert list(get_type_hints(kind)) == [one.name for one in fields(of)]


@pytest.mark.long
def test_mypy_refuses_a_misspelt_key_of_each_output(tmp_path):
    lines = []
    for index, kind in enumerate(OUTPUTS):
        key = next(iter(get_type_hints(kind)))
        lines += [
            f"from {kind.__module__} import {kind.__name__}",
            f"def read{index}(one: {kind.__name__}) -> object: return one['{key}'], one['{key}_typo']",
        ]
    (reader := tmp_path / "reader.py").write_text("\n".join(lines))
    # Without following imports, mypy reads only these files, and not torch.
    files = [reader, PACKAGE / "findings.py", *(module.__file__ for module in MODULES)]
    command = [sys.executable, "-m", "mypy", "--config-file=", "--follow-imports=skip", "--cache-dir=/dev/null", *files]
    said = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    refused = re.findall(r'TypedDict "(\w+)" has no key "\w+_typo"', said)
    assert refused == [kind.__name__ for kind in OUTPUTS], said
    assert f"Found {len(refused)} errors" in said, said


@pytest.mark.long
def test_no_reader_gets_a_misspelt_key():
    """mypy accepts any key in `get`. Remedy: correct the key, or add it to `OTHER_KEYS`."""
    known = {key for kind in TYPES for key in get_type_hints(kind)} | OTHER_KEYS
    asked = [
        (f"{file.relative_to(PACKAGE)}:{call.lineno}", call.args[0].value)
        for file in PACKAGE.rglob("*.py")
        if "from p2pnode.outputs" in (text := file.read_text(encoding="utf-8"))
        for call in ast.walk(ast.parse(text))
        if isinstance(call, ast.Call) and getattr(call.func, "attr", None) == "get" and call.args
        if isinstance(call.args[0], ast.Constant) and isinstance(call.args[0].value, str)
    ]
    assert len(asked) > 20
    assert [(place, key) for place, key in asked if key not in known] == []


PEER = MissingPeerJson(
    peer="a", connected=True, missing_part="bytes", late=False, last_message=LastMessageJson(what="echo", seconds=1)
)


@pytest.mark.parametrize(
    ("value", "wanted"),
    [
        (PEER, []),
        (PEER | {"last_message": {"what": "echo"}}, ["MissingPeerJson.last_message.seconds is missing"]),
        (PEER | {"lates": 1}, ["MissingPeerJson.lates is extra"]),
        (PEER | {"late": 0}, ["MissingPeerJson.late is 0"]),
    ],
)
def test_check_of_an_output_finds_each_kind_of_mismatch(value, wanted):
    assert mismatches(value, MissingPeerJson) == wanted
