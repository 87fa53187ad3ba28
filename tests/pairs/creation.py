"""Level 1: gives rows to the command line, stops it before it writes the homes, and judges its refusals."""

import io
import re
import sys
import traceback
from contextlib import ExitStack, chdir, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from functools import cache
from itertools import combinations
from pkgutil import resolve_name
from unittest.mock import patch

from typer.main import get_command

from p2pnode import cli
from p2pnode.config.recipe_templates import RECIPES
from tests.pairs.factors import FACTORS, NODES, NODES_MAX, command, flag, row_of, without, words

_VALUES = dict(reversed(FACTORS)) | {"schema": "schema.toml"}

_built_once = cache(get_command)

_SLOW = (
    "p2pnode.cli.draft.scripts.describe",
    "p2pnode.sitedata.tables.schema.inference.infer_schema",
    "p2pnode.sitedata.tables.rows.load_table",
    "p2pnode.sitedata.tables.rows.open_table",
)
"""These run the script or read a table. Neither changes, so equal calls are made once."""


def _remembering(function):
    known = {}

    def call(*arguments, **named):
        if (key := repr((arguments, named))) not in known:
            known[key] = function(*arguments, **named)
        return known[key]

    return call


@dataclass(frozen=True)
class Violation:
    """`about` is the same for all rows that show one fault."""

    about: str
    row: dict
    detail: str = ""

    def __str__(self):
        return "\n    ".join(filter(None, (self.about, command(self.row), self.detail)))


@dataclass(frozen=True)
class Outcome:
    refusals: tuple = ()
    notes: tuple = ()
    crash: str = ""

    @property
    def accepted(self):
        return not self.refusals and not self.crash

    def says_idle(self, name):
        """Whether the user was told that this option has no effect."""
        return any(subject_of(note) == name and "no effect" in note for note in self.notes)


class _Created(BaseException):
    """The command would now write the homes and start the nodes."""


class Creation:
    """Creates each row once, and collects the violations of all that it has seen."""

    def __init__(self, folder):
        self.folder, self.outcomes, self.violations = folder, {}, []
        self._judged = set()
        self._quick = {name: _remembering(resolve_name(name)) for name in _SLOW}

    def __call__(self, row):
        if (key := frozenset(row.items())) not in self.outcomes:
            self.outcomes[key] = self._create(row)
        return self.outcomes[key]

    def _create(self, row):
        said = io.StringIO()
        with ExitStack() as stack:
            for context in (
                chdir(self.folder),
                redirect_stdout(said),
                redirect_stderr(said),
                patch.object(sys, "argv", ["p2pnode", *words(row)]),
                patch("typer.main.get_command", _built_once),
                patch("p2pnode.cli.prepare_streams", lambda: None),
                patch("p2pnode.cli.study.testnet.stop_signals", list),
                *(patch(name, quick) for name, quick in self._quick.items()),
                patch("p2pnode.testbed.testnet.testnet.create_network", side_effect=_Created),
            ):
                stack.enter_context(context)
            try:
                cli.run(0.0)
            except _Created:
                return Outcome(notes=tuple(re.findall(r"^note (.*)", said.getvalue(), re.MULTILINE)))
            except SystemExit:
                refused = re.search(r"^refused (.*)", said.getvalue(), re.MULTILINE | re.DOTALL)
                return Outcome(tuple(refused[1].splitlines())) if refused else Outcome(crash=said.getvalue())
            except Exception:
                return Outcome(crash=traceback.format_exc())
        raise AssertionError("the command line always exits")

    def completed(self, row):
        """The row with what its refusals ask to add, if that makes it acceptable; else None. Judges each refusal."""
        for _ in range(NODES_MAX):
            self._judge(row)
            if (outcome := self(row)).accepted:
                return row
            followed = (new for refusal in outcome.refusals[:1] for _, new in remedies(refusal, row))
            row = next((new for new in followed if _only_adds(row, new)), None)
            if row is None:
                break
        return None

    def pairs(self, kind, recipe, factors):
        """Each accepted pair of factors, and each factor alone → its completed row.

        Without a recipe, all pairs are tried. With one, only those of factors that it accepts.
        """
        rows = {(one,): self.completed(row_of(kind, recipe, one)) for one in factors}
        for pair in combinations([one for one in factors if rows[one,] or not recipe], 2):
            if pair[0][0] != pair[1][0]:
                rows[pair] = self.completed(row_of(kind, recipe, *pair))
        return {chosen: row for chosen, row in rows.items() if row}

    def _judge(self, row):
        if (key := frozenset(row.items())) in self._judged:
            return
        self._judged.add(key)
        if crash := self(row).crash:
            self.violations.append(Violation(f"crash: {crash.splitlines()[-1]}", row, crash))
        for refusal in self(row).refusals:
            self.violations += [
                Violation(f"{why}: {identity(refusal)}", row, refusal) for why in self._untruths(refusal, row)
            ]

    def _untruths(self, refusal, row):
        given = {_name(word) for word in words(row) if word.startswith("--")} | {"f"}  # it follows --byzantine
        if subject_of(refusal) not in given:
            yield "the refusal names no option that was given"
            return
        cause = refusal.partition(". Remedy: ")[0]
        if absent := [name for name in _flags(cause) if name not in given and not _is_lacking(name, cause)]:
            yield f"the refusal blames {flag(absent[0])}, which was not given"
        ways = list(remedies(refusal, row))
        if not ways:
            yield "the refusal has no remedy that the command can follow"
        for way, new in ways:
            if identity(refusal) in map(identity, self(new).refusals):
                yield f"the remedy {way!r} does not help"


def _is_lacking(name, cause):
    """Whether the cause is that this option was not given."""
    return re.search(rf"(there is no|it is for [a-z ]+) {flag(name)}", cause)


def _only_adds(row, new):
    return new != row and without(row, "nodes").items() <= new.items() and not {"recipe", "f"} & (new.keys() - row)


def _name(option):
    return option.removeprefix("--").replace("-", "_")


def _flags(text):
    return [_name(one) for one in re.findall(r"--[a-z][a-z-]*", re.sub(r"`[^`]*`", "", text))]


def subject_of(message):
    """The option with which a message begins, as a flag or as the key of a genesis."""
    found = re.match(r"(?:settings: (?:\w+\.)?)?(--[a-z-]+|[a-z_]+(?= =|:))", message)
    return found and _name(found[1])


def identity(refusal):
    """Its code, or else its cause without the numbers."""
    code = re.search(r"\[([a-z.-]+)\]$", refusal)
    return code[1] if code else re.sub(r"\d+", "N", refusal.partition(". Remedy: ")[0])


def remedies(refusal, row):
    """(words, the row of a user who follows them) for each remedy that names what to type."""
    remedy = re.sub(r" \[[a-z.-]+\]$", "", refusal.partition(". Remedy: ")[2])
    for way in re.split(r", or |; ", remedy):
        if (new := _followed(way, refusal, row)) is not None:
            yield way, new


def _followed(way, refusal, row):
    subject, named = subject_of(refusal), _flags(way)
    if found := re.match(r"leave (?:(?:it|the option) out|(\S+) out|out `?([a-z_-]+))", way):
        return without(row, _name(found[1] or found[2] or subject or ""))
    if way.endswith(" instead"):
        row = without(row, subject)
    if way.endswith(" in place of the script"):
        row = row | {"kind": "task"}
    if found := re.match(r"use n ≥ (\d+)|add members", way):
        nodes = int(found[1] or re.search(r"needs (\d+) members", refusal)[1])
        return row | {"nodes": nodes} if row.get("nodes", NODES) < nodes <= NODES_MAX else None
    if found := re.match(r"choose f ?= ?(\d+)", way):
        return row | {"f": int(found[1])}
    if re.match(r"choose .*recipe", way):
        recipe = next((word for word in re.findall(r"[a-z0-9-]+", way) if word in RECIPES), None)
        return recipe and row | {"recipe": recipe}
    if not named or named[0] not in _VALUES or not re.match(r"add|choose|give|write", way):
        return None
    name = named[0]
    if number := re.search(rf"{flag(name)} (\d[\d.]*)", way):
        return row | {name: float(number[1]) if "." in number[1] else int(number[1])}
    if word := re.fullmatch(rf"choose {flag(name)} ([a-z][a-z0-9-]*)", way):
        return row | {name: word[1]}
    return row | {name: 2 * row[name] if name in row and f"more {flag(name)}" in way else _VALUES[name]}
