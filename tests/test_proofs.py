"""The proofs in the manual rest on lines that the code still has. If one changes, read its proof again."""

import ast
import re
import tomllib
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs" / "specification" / "proofs.md").read_text(encoding="utf-8")

LABEL = r"[A-Z][0-9]+"
ROWS = re.findall(rf"^\| ({LABEL}) \|(.*)", PAGE, re.MULTILINE)
"""The label of each quoted line, and the rest of its row."""

LINES = tomllib.loads((ROOT / "tests" / "proof_lines.toml").read_text(encoding="utf-8"))

parse_once = cache(ast.parse)


def source_of(path, name):
    """Returns the text of a function in one line, without its lines of comments. A name with a dot is a method's."""
    text = (ROOT / path).read_text(encoding="utf-8")
    node = parse_once(text)
    for part in name.split("."):
        (node,) = (one for one in node.body if getattr(one, "name", None) == part)
    code = re.sub(r"^ *#.*", "", ast.get_source_segment(text, node), flags=re.MULTILINE)
    return " ".join(code.split())


@pytest.mark.parametrize(("label", "row"), ROWS, ids=[label for label, _ in ROWS])
def test_quoted_line_is_in_its_function(label, row):
    path, name = re.findall("`([^`]+)`", row)[:2]
    assert LINES[label] in source_of(path, name), f"({label}) has changed, so check the steps that cite it"


def test_proofs_cite_each_quoted_line_and_no_other():
    labels = [label for label, _ in ROWS]
    cited = {label for group in re.findall(r"\(([^()]*)\)", PAGE) for label in re.findall(rf"\b{LABEL}\b", group)}
    assert len(labels) == len(set(labels)) > 0
    assert cited == set(labels) == set(LINES)
