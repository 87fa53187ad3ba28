"""The reference lists exactly the codes of the source, so none changes unnoticed."""

import ast
import re
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

from p2pnode.monitoring.log import code_of
from p2pnode.node.rounds.scores.verdicts import ModelVerdict
from p2pnode.remedies import REMEDIES
from scripts import reference_findings

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[1]

LOGS = re.compile(r".*log\.(warning|error|exception)|.*log_once|.*_warn_once|Notice")
FINDS = re.compile(r"Finding(\.of)?")
CHECKS = re.compile(r"self\._(find|try|judge)")
"""The calls whose first argument is an event, a code, or a check of `doctor`."""

COMPUTED = {
    "'{} discarded'": [code_of("run", f"{what} discarded") for what in ("update", "aggregate", "small updates")],
    "'this site is {}'": ["usage.shut-out", "usage.trimmed-away"],
    "'verdict'": [code_of("verdict", kind) for kind in get_args(get_type_hints(ModelVerdict)["kind"])],
}


def literal(node):
    """With `{}` for each value; None if it is no string."""
    if isinstance(node, ast.JoinedStr):
        return "".join(one.value if isinstance(one, ast.Constant) else "{}" for one in node.values)
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None


def codes_of(call, module):
    name, named = ast.unparse(call.func), {one.arg: one.value for one in call.keywords}
    if not call.args or (first := literal(call.args[0])) is None:
        return []
    if LOGS.fullmatch(name) or (name == "Log" and "warning" in named):
        if repr(first) in COMPUTED:
            return COMPUTED[repr(first)]
        return [*filter(None, [literal(named["code"])])] if "code" in named else [code_of("run", first)]
    if FINDS.fullmatch(name) or (name, module) == ("Check", "checks"):  # the latter are those of `doctor --device`
        return [re.sub(r"\{\}.*", "*", first)]
    return [first.split()[0]] if CHECKS.fullmatch(name) and module == "doctor" else []


def test_reference_lists_every_code_and_no_other():
    codes = {"peer", "command.refused", "command.failed"}  # by `partial`, and by a conditional expression
    for path in {path.resolve() for folder in ("p2pnode", "protocols") for path in (ROOT / folder).rglob("*.py")}:
        calls = (node for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))) if isinstance(node, ast.Call))
        codes.update(code for call in calls for code in codes_of(call, path.stem))
    listed = reference_findings.codes()
    groups = {code: f"{code.partition('.')[0]}.*" for code in codes}
    expected = {group if group in listed else code for code, group in groups.items()}
    assert sorted(listed) == sorted(expected), "Remedy: give each code one row in scripts/reference_findings.py"


def test_every_warning_of_a_run_has_a_usual_remedy():
    errors = {"run.failed", "run.refused", "run.halted", "run.died", "run.key-in-use"}
    warnings = {code for code in reference_findings.codes() if code.startswith("run.")} - errors
    assert {code for code in REMEDIES if code.startswith("run.")} == warnings, "Remedy: edit p2pnode/remedies.py"
