"""Every flag that a message names exists, in the command that it names.

Remedies are put together from constants and variables, so this reads every sentence in the source but docstrings.
`tests/test_docs.py` does the same for the pages.
"""

import ast
import inspect
import re
from functools import cache
from pathlib import Path

import pytest
import typer

from p2pnode.cli import app

pytestmark = pytest.mark.long


SOURCE = Path(__file__).parents[1] / "p2pnode"

FLAG = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*(?![\w{-])")

COMMAND_LINE = re.compile(r"(?:\bp2pnode |`)((?:(?!\. |, | -- | or | and )[^`;\n])+)")
"""Ends with its quotation or clause, or where the user's own command begins."""

OF_ONE_COMMAND = {
    "cli/operate/doctor.py": "doctor",
    "cli/operate/doctor_network.py": "doctor",
    "cli/operate/top.py": "top",
    "cli/inspect/report.py": "report",
    "cli/inspect/site_report.py": "report",
}
"""Modules that serve one command, and do not define it."""


@cache
def commands():
    """By their words, with the groups: "", "members", "members leave"."""

    def walk(name, command):
        yield name, command
        for word, below in getattr(command, "commands", {}).items():
            yield from walk(f"{name} {word}".strip(), below)

    return dict(walk("", typer.main.get_command(app)))


@cache
def flags_of(*names):
    params = (one for name in names for one in commands()[name].params)
    flags = {flag for one in params for flag in (*one.opts, *one.secondary_opts)} | {"--help"}
    if "next propose" in names:  # it reads `--no-OPTION` by itself
        flags |= {f"--no{flag[1:]}" for one in commands()["next propose"].params for flag in one.opts}
    return flags


def served_by(module):
    """The commands whose flags a module may name without their command."""
    functions = {name: inspect.unwrap(one.callback) for name, one in commands().items() if name and one.callback}
    defined = [name for name, function in functions.items() if Path(inspect.getfile(function)) == SOURCE / module]
    return [OF_ONE_COMMAND[module]] if module in OF_ONE_COMMAND else defined or list(commands())


def sentences(node):
    """(line, text) of each string. `{}` stands for a value, whose strings follow."""
    match node:
        case ast.Expr(ast.Constant()):
            return
        case ast.Constant(str(text)):
            yield node.lineno, text
        case ast.JoinedStr(parts):
            yield node.lineno, "".join(one.value if isinstance(one, ast.Constant) else "{}" for one in parts)
            node = ast.List([one.value for one in parts if isinstance(one, ast.FormattedValue)])
    for child in ast.iter_child_nodes(node):
        yield from sentences(child)


def unknown_flags(text, served):
    """The flags of a sentence that their command lacks, or that all `served` commands lack."""
    for line in COMMAND_LINE.findall(text):
        words = line.removeprefix("p2pnode ").split() or ["?"]
        if name := next((one for one in (" ".join(words[:2]), words[0]) if one in commands()), None):
            yield from (f"{name} {flag}" for flag in FLAG.findall(line) if flag not in flags_of(name))
            text = text.replace(line, "")
    yield from (flag for flag in FLAG.findall(text) if flag not in flags_of(*served))


def test_every_flag_in_a_message_exists_in_its_command():
    unknown, flags = [], 0
    for path in sorted({*SOURCE.rglob("*.py"), *(SOURCE / "protocols").rglob("*.py")}):
        module = path.relative_to(SOURCE).as_posix()
        served = served_by(module)
        for line, text in sentences(ast.parse(path.read_text(encoding="utf-8"))):
            flags += len(FLAG.findall(text))
            found = unknown_flags(text, served) if " " in text else ()
            unknown += [f"{module}:{line}: {flag}" for flag in found]
    assert not unknown, "\n".join(unknown)
    assert flags > 500


@pytest.mark.parametrize(
    ("source", "module", "unknown"),
    [
        ('f"{x}. Remedy: run `p2pnode members leave {home} --lr 1`"', "api.py", ["members leave --lr"]),
        (
            '"Remedy: use `genesis new --relay-port`, " "or --nothing"',
            "api.py",
            ["genesis new --relay-port", "--nothing"],
        ),
        ("f\"Remedy: {'add --nothing' if x else y}\"", "api.py", ["--nothing"]),
        ('"Remedy: raise --steps"', "cli/operate/doctor.py", ["--steps"]),
        ('"Remedy: raise --steps"', "cli/operate/relay.py", ["--steps"]),
        ('"Remedy: raise --steps, or run p2pnode init --f 1 -- python SCRIPT"', "api.py", []),
    ],
)
def test_planted_flags_are_found(source, module, unknown):
    texts = [text for _, text in sentences(ast.parse(f"remedy = {source}"))]
    assert [flag for text in texts for flag in unknown_flags(text, served_by(module))] == unknown
