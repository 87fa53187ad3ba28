"""Gives an error in a TOML file the line as it was typed, and the line to write instead.

`toml_places` finds the line, and `toml_slips` proposes others. The function that has rejected the file then checks each
proposal, and the remedy is the first that passes.
"""

import re
import tomllib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import cached_property, reduce
from itertools import takewhile
from operator import eq, getitem
from pathlib import Path
from typing import Any

from p2pnode.config.settings.mistakes import MISSING, UNKNOWN, InvalidSettings, Mistake, Rejected, within
from p2pnode.errors import ConfigError, with_remedy
from p2pnode.findings import Finding, Refusal
from p2pnode.system import toml_slips
from p2pnode.system.toml_places import (
    Place,
    is_cut,
    line_at,
    line_number,
    places,
    quoted,
    statement_start,
    without_secrets,
)
from p2pnode.system.user_files import Key

_TRIED_TEXT_MAX, _TRIED_LINE_MAX = 2**17, 2**11
"""A text or a line with more characters gets no proposals, because trying each means reading the file again."""

_SIMILAR, _NEARLY_EQUAL = 0.7, 0.85
"""A key counts as misspelt from this likeness to a known one. The second applies if another table knows the key."""

_LISTED_MAX = 16
"""A remedy lists the keys of a table that has at most this many."""

_SUBJECT = re.compile(r"""([\w.]+)(?: (?:= )?(?:\[.*?\]|(?P<item>'[^']*'|"[^"]*"|\S+)))?: """)
"""Matches the key and the value with which the text of a `ConfigError` begins."""

_SYNTAX = 'write key = value, with a value such as "text", 0.5, true or ["a", "b"], or remove the line'


@dataclass(frozen=True)
class TypedFile:
    """The text of a file, as it was typed or with a proposed change. `read_settings` describes the other fields."""

    path: Path
    text: str
    build: Callable[[dict[str, Any]], object]
    keys: Sequence[tuple[str, ...]]

    @cached_property
    def places(self) -> dict[Key, Place]:
        return places(self.text)

    @cached_property
    def values(self) -> Any:  # noqa: ANN401
        return tomllib.loads(self.text)

    def edited(self, part: slice, new: str) -> "TypedFile":
        return replace(self, text=self.text[: part.start] + new + self.text[part.stop :])

    def cite(self, position: int, reason: str, table: str = "") -> str:
        line = f"line {line_number(self.text, position)}{table}"
        return f"{self.path}: {line}: {quoted(self.text, position)}: {without_secrets(reason)}"

    @cached_property
    def syntax_error(self) -> int | None:
        """Returns the position at which the parser gives up, or None for valid TOML."""
        try:
            tomllib.loads(self.text)
        except (ValueError, RecursionError) as error:
            if found := re.search(r"\(at line (\d+), column (\d+)\)$", str(error)):
                return sum(len(line) + 1 for line in self.text.split("\n")[: int(found[1]) - 1]) + int(found[2]) - 1
            return len(self.text.rstrip("\n"))
        return None

    def explain_syntax(self, error: ConfigError) -> ConfigError:
        """Returns the parser's error with the wrong line and a remedy."""
        if not isinstance(error.__cause__, tomllib.TOMLDecodeError) or (position := self.syntax_error) is None:
            return error
        if {key[-1] for key in self.keys}.isdisjoint(re.findall(r"(?m)^[^\w\n]*+(\w++)[^\w\n]*?[]=:]", self.text)):
            # It has no known key, so it may be a file with a passphrase. None of it is quoted.
            return error.reworded(error.text, f"check that it is the right file. In that line, {_SYNTAX}")
        line, start = line_at(self.text, position), statement_start(self.text, position)
        if str(error.__cause__).startswith(("Cannot", "Duplicate")):
            remedy = "keep only one of the two, or begin each table of a list with its own [[header]]"
            return error.reworded(self.cite(start, "the file has this key twice"), remedy)
        odd = toml_slips.odd_character(self.text[line][:_TRIED_LINE_MAX])
        reason, remedy = f"this is not TOML, because of {odd}" if odd else "this is not TOML", _SYNTAX
        for at, proposal in self._other_lines(line, start):
            if proposal.rejection is None and not is_cut(proposal.text, at):
                return error.reworded(self.cite(at, reason), f"write {quoted(proposal.text, at)}")
            if (mistake := proposal.mistake_in(line_at(proposal.text, at))) is None:
                # The proposal cannot be shown, or a mistake elsewhere may have kept `build` from checking it.
                return error.reworded(self.cite(at, reason), remedy)
            if remedy == _SYNTAX:
                reason, remedy = f"{reason}, and {mistake.reason}", _what_to_write(mistake)
        is_unclosed = str(error.__cause__).endswith("end of document)")
        return error.reworded(self.cite(start if is_unclosed else position, reason), remedy)

    def _other_lines(self, line: slice, start: int) -> Iterator[tuple[int, "TypedFile"]]:
        """Yields each change that takes the parser beyond a line, whose statement begins at `start`.

        The changed text ends before the next statement or item that is no TOML, so that `build` can check it.
        """
        # The parser notices a missing comma or bracket only in a later line.
        earlier = [one.start() for one in re.compile(r"(?m)^[ \t]*+[^#\n]").finditer(self.text, start, line.start)]
        for part in (*(line_at(self.text, one) for one in earlier[-1:]), line):
            lines = toml_slips.lines_for(self.text[part], in_list=start < part.start)
            for new in dict.fromkeys(lines if self._is_small(part) else ()):
                proposal = self.edited(part, new)
                end, stop = line.stop + len(proposal.text) - len(self.text), proposal.syntax_error
                if stop is not None and (cut := statement_start(proposal.text, stop)) > end:
                    proposal = replace(proposal, text=proposal.text[:cut])
                elif stop is not None and stop > end and start < part.start:
                    proposal = replace(proposal, text=f"{proposal.text[:end]}\n]")
                if proposal.syntax_error is None:
                    same = takewhile(bool, map(eq, self.text[part], new))
                    yield part.start + sum(same), proposal

    def _is_small(self, part: slice) -> bool:
        return len(self.text) <= _TRIED_TEXT_MAX and len(self.text[part]) <= _TRIED_LINE_MAX

    @cached_property
    def rejection(self) -> Rejected | None:
        """Returns the error of `build`, or None if it accepts the text. The text must be valid TOML."""
        try:
            with within(()):
                self.build(self.values)
        except Rejected as rejected:
            return rejected
        return None

    def mistake_in(self, part: slice) -> Mistake | None:
        """Returns the first mistake that `build` finds in this part of the text. Mistakes elsewhere may hide it."""
        if self.rejection is not None:
            for mistake, key in self._located(self.rejection):
                if key and mistake.reason != MISSING and part.start <= self.places[key].key.start <= part.stop:
                    return mistake
        return None

    def explain(self, rejected: Rejected) -> ConfigError:
        """Returns the error of `build` with a line and a remedy for each of its mistakes."""
        error = rejected.error
        problems = [self._problem(mistake, key) for mistake, key in self._located(rejected)]
        if isinstance(error, Refusal):
            pairs = zip(error.findings, problems, strict=True)
            return Refusal(*(replace(one, text=text, remedy=remedy) for one, (text, remedy) in pairs))
        (text, remedy), *others = dict.fromkeys(problems)
        more = [f"and {error.more:,} more"] if isinstance(error, InvalidSettings) and error.more else []
        return error.reworded(text, "\n".join([remedy, *(with_remedy(*one) for one in others), *more]))

    def _located(self, rejected: Rejected) -> list[tuple[Mistake, Key]]:
        """Returns each mistake with the key of its place. That key is empty if no line is to blame."""
        error, tables = rejected.error, rejected.tables
        if not isinstance(error, InvalidSettings):
            return [self._subject(one, tables) for one in (error.findings if isinstance(error, Refusal) else [error])]
        misspelt = {(*one.key[:-1], new) for one in error.mistakes if one.reason == UNKNOWN for new in _spellings(one)}
        located: dict[Key, tuple[Mistake, Key]] = {}
        for one in error.mistakes:
            if one.reason != MISSING:
                key = self._find(one.key, tables)
                key = self._named_in(one.reason, key) if key or not one.key else ()
                is_item = key and isinstance(key[-1], int) and not self.places[key].is_header
                located.setdefault(key[:-1] if is_item else one.key, (one, key))  # A list is reported once.
            elif one.key not in misspelt:
                located[one.key] = one, self._find(one.key[:-1], tables)
        return list(located.values())

    def _find(self, key: Key, tables: Sequence[Key]) -> Key:
        return next((table + key for table in tables if key and table + key in self.places), ())

    def _subject(self, error: ConfigError | Finding, tables: Sequence[Key]) -> tuple[Mistake, Key]:
        """Locates an error by the key with which its text begins, or else its code, as in `rule.unknown`."""
        text = reason = error.text.removeprefix(f"{self.path}: ")
        named = _SUBJECT.match(text)
        parts: Key = tuple(int(one) if one.isdecimal() else one for one in named[1][:80].split(".")) if named else ()
        key = self._find(parts, tables)
        if named and key and not (named["item"] and (*key, 0) in self.places):  # Of a list, the item stays named.
            reason = text[named.end() :]
        key = key or self._find(parts[:-1], tables) or self._find((error.code.partition(".")[0],), tables)
        return Mistake(key, text, reason, error.remedy), key

    def _named_in(self, reason: str, table: Key) -> Key:
        """Returns the entry that the reason names, if the entries of a table contradict each other. Else the table."""
        if reason == UNKNOWN or reason.startswith("it "):
            return table
        inside = {key: one for key, one in self.places.items() if key[: len(table)] == table and not one.is_header}
        named = [key for key, one in inside.items() if repr(self.text[one.value][1:-1]) in reason][::-1]
        named += [(*table, word) for word in re.findall(r"\w+", reason) if (*table, word) in inside]
        named += [key for key in inside if f"`{key[-1]}`" in reason][::-1]
        return next(iter(named), table)

    def _problem(self, mistake: Mistake, key: Key) -> tuple[str, str]:
        """Returns the cause and the remedy of one mistake."""
        reason, remedy = mistake.reason, _what_to_write(mistake)
        if reason == MISSING:
            reason = f"the key `{mistake.key[-1]}` is missing"
        if not key:
            return f"{self.path}: {without_secrets(reason if mistake.reason == MISSING else mistake.text)}", remedy
        place = self.places[key]
        if isinstance(key[-1], int) and not place.is_header:
            reason = re.sub("^it must", "each item must", reason)
        if key == ("version",):
            reason, remedy = "this is no version of the file's format", "write the number that the file had"
        elif reason == UNKNOWN and (homes := self._homes(key)):
            reason, remedy = "this setting belongs elsewhere", f"move it {homes}"
        if mistake.reason != MISSING:
            remedy = self._tried_remedy(mistake, key) or remedy
        name = self.places.get((*key[:2], "name")) if key[2:3] != ("name",) else None
        table = "" if name is None else f", in {without_secrets(self.text[name.value])[:80]}"
        return self.cite(self._item_named(mistake, key).key.start, reason, table), remedy

    def _item_named(self, mistake: Mistake, key: Key) -> Place:
        """Returns the place of the item that a mistake names, if the key has a list. Else that of the key."""
        if (named := _SUBJECT.match(mistake.text)) and named["item"] and mistake.reason != UNKNOWN:
            items = reduce(getitem, key, self.values)
            for index, item in enumerate(items if isinstance(items, list) else ()):
                with suppress(ValueError):  # Python does not print an integer with thousands of digits.
                    if str(item) == named["item"].strip("'\""):
                        return self.places[*key, index]
        return self.places[key]

    def _homes(self, key: Key) -> str:
        """Says in which tables a misplaced key is known. The text is empty if none knows it."""
        tables = [".".join(known[:-1]) for known in self.keys if known[-1] == key[-1]]
        if "" in tables:
            return "to the top of the file, above the first table"
        return f"into the table {' or '.join(tables)}" if tables else ""

    def _tried_remedy(self, mistake: Mistake, key: Key) -> str | None:
        """Returns the advice to write a line in which `build` no longer finds a mistake, if there is one."""
        place = self.places[key]
        part, words = place.value, list[str]()
        if mistake.reason == UNKNOWN and key != ("version",):
            part, name = place.key, str(key[-1])
            spellings = _spellings(mistake, _NEARLY_EQUAL if self._homes(key) else _SIMILAR)
            words = [one.join(self.text[part].rsplit(name, 1)) for one in spellings]
        elif place.is_header:
            words = list(toml_slips.headers_for(self.text[part]))
        else:
            if isinstance(key[-1], int) and "\n" not in self.text[self.places[key[:-1]].value]:
                part = self.places[key[:-1]].value  # One advice mends all items.
            if self._is_small(part) and "\n" not in self.text[part]:
                words = list(toml_slips.values_for(self.text[part], mistake.choices))
        for new in dict.fromkeys(words if self._is_small(part) else ()):
            proposal = self.edited(part, new)
            line = line_at(proposal.text, part.start)
            if proposal.syntax_error is not None or proposal.text == self.text or is_cut(proposal.text, part.start):
                continue
            if proposal.mistake_in(line) is None:
                return f"write {quoted(proposal.text, min(place.key.start, line.stop))}"
        return None


def _what_to_write(mistake: Mistake) -> str:
    """Returns the remedy for a line that no proposal mends. A setting's own advice stays as it is."""
    if mistake.reason == UNKNOWN:
        known = _spellings(mistake) or [one for one in mistake.choices if "." not in one]
        return f"remove it, or use a known key: {', '.join(known)}" if 0 < len(known) <= _LISTED_MAX else mistake.remedy
    if not (vague := re.fullmatch(r"correct (?:the value|it)(.*)", mistake.remedy)):
        return mistake.remedy
    if wanted := re.match(r"it must (?:be|have) (.*)", mistake.reason):
        example = ", such as 0.2 or 1e-6" if wanted[1] == "a number" else ""
        return f"write {wanted[1].replace('greater', 'more')}{example}{vague[1]}"
    if re.search(r"\bneeds?\b", mistake.reason):
        return "add what is needed"
    return mistake.remedy if mistake.reason.startswith("it ") else "change or remove one of the entries that conflict"


def _spellings(mistake: Mistake, likeness: float = _SIMILAR) -> list[str]:
    """Returns the known key that is most like an unknown one, if any is. It may be in an inner table, with a dot."""
    by_name: dict[str, list[str]] = {} if mistake.key[1:] else {"version": ["version"]}  # Any file may have it.
    for choice in mistake.choices:
        by_name.setdefault(choice.rpartition(".")[2], []).append(choice)
    typed = str(mistake.key[-1])[:80].lower()
    reordered = [name for name in by_name if sorted(name.split("_")) == sorted(re.split("[_-]", typed))]
    near = reordered or get_close_matches(typed, by_name, n=1, cutoff=likeness)
    return [name if name in by_name[name] or len(by_name[name]) > 1 else by_name[name][0] for name in near]
