"""Finds where each key and value stands in the text of a TOML file, and quotes a line without its secrets.

`tomllib` alone decides what a file means, but it keeps no positions. This module serves only error messages.
"""

import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass

from p2pnode.system.user_files import STRING_OR_COMMENT, Key
from p2pnode.system.user_text import one_line

_WORD = r"""[^][{},="'# \t\n]++"""

TOKEN = re.compile(rf"(?xs:{STRING_OR_COMMENT.pattern})|{_WORD}(?:[ \t]++{_WORD})*|[^ \t]")
"""Matches a string, a comment, a run of bare words, a punctuation mark or a line end."""

_QUOTED_MAX = 160
"""A message quotes at most this many characters of a line."""

_SECRET = re.compile(
    r"""(://) [^\s"'“”]+                       # a URL may have a password, or a relay's token
    | (p2pnode\d_) \w+                         # an invitation
    | (?<![a-z0-9]) (?=[a-z]*+\d) (?=\d*+[a-z]) [a-z0-9]{24,}  # a key in base 16, 32 or 64
    """,
    re.VERBOSE | re.IGNORECASE,
)
_BEFORE_SECRET = re.compile(
    r"""(?: (?: pass[ _-]?(?:word|phrase|wd) | secret | token | credentials? | (?:api|access|private)[ _-]?key )
            (?![a-z])
          | (?<![a-z_]) (?: key | pass | pwd | auth ) (?= ["']?[ \t]*+[=:] ) )
        [\w-]*+ (?=\W*+\w) [ \t=:]*+""",
    re.VERBOSE | re.IGNORECASE,
)


@dataclass(frozen=True)
class Place:
    """A Place has the positions of one entry in a text.

    Args:
        key: the entry's key as it was typed, with any dots. It is empty for an item of a list.
        value: the entry's value, or the whole header of a table.
    """

    key: slice
    value: slice

    @property
    def is_header(self) -> bool:
        return bool(self.value.start < self.key.start)


def statements(text: str) -> Iterator[list[re.Match[str]]]:
    """Yields the tokens of each header and each `key = value`, without comments. The text need not be valid."""
    tokens, depth = [], 0
    for token in TOKEN.finditer(text):
        if token[0][0] not in "#\n":
            tokens.append(token)
            depth += (token[0] in "[{") - (token[0] in "]}")
        elif tokens and depth <= 0:
            yield tokens
            tokens, depth = [], 0
    if tokens:
        yield tokens


def places(text: str) -> dict[Key, Place]:
    """Returns the place of each table, key and item of a valid text. A table's place is where it is first named."""
    found: dict[Key, Place] = {}
    last_index: dict[Key, int] = {}

    def take_key(left: list[re.Match[str]]) -> slice:
        first = last = left.pop()
        while (token := left.pop())[0] not in "=]":
            last = token
        return slice(first.start(), last.end())

    def take_entry(left: list[re.Match[str]], key: Key, *, has_key: bool) -> None:
        typed = slice(left[-1].start(), left[-1].start())
        if has_key:
            typed = take_key(left)
            key += _parts(text[typed])
        first = last = left.pop()
        if first[0] in "[{":
            index, is_table = 0, first[0] == "{"
            while left[-1][0] not in "]}":
                take_entry(left, key if is_table else (*key, index), has_key=is_table)
                index += 1
                if left[-1][0] == ",":
                    left.pop()
            last = left.pop()
        found[key] = Place(typed, slice(first.start(), last.end()))

    table: Key = ()
    for tokens in statements(text):
        if tokens[0][0] != "[":
            take_entry(tokens[::-1], table, has_key=True)
            continue
        is_list = tokens[1][0] == "["
        place = Place(take_key(tokens[1 + is_list :][::-1]), slice(tokens[0].start(), tokens[-1].end()))
        table = ()
        for part in _parts(text[place.key]):
            table = (*table, last_index[table], part) if table in last_index else (*table, part)
        if is_list:
            last_index[table] = last_index.get(table, -1) + 1
            table += (last_index[table],)
        found[table] = place
    for key, place in list(found.items()):
        while (key := key[:-1]) and key not in found:
            found[key] = place
    return found


def _parts(typed_key: str) -> Key:
    parts, table = [], tomllib.loads(f"{typed_key} = 0")
    while table:
        part, table = table.popitem()
        parts.append(part)
    return tuple(parts)


def line_number(text: str, position: int) -> int:
    return text.count("\n", 0, position) + 1


def line_at(text: str, position: int) -> slice:
    """Returns the line that has this position, without its end."""
    end = text.find("\n", position)
    return slice(text.rfind("\n", 0, position) + 1, len(text) if end < 0 else end)


def statement_start(text: str, position: int) -> int:
    """Returns the position of the first line of the statement that has this position."""
    start = line_at(text, position).start
    for tokens in statements(f"{text[:start]}_"):
        start = tokens[0].start()
    return int(line_at(text, start).start)


def without_secrets(words: str) -> str:
    """Returns the words as one printable line, with `…` for each URL, invitation and key in them."""
    return one_line(_SECRET.sub(lambda found: f"{found[1] or found[2] or ''}…", words))


def is_cut(text: str, position: int) -> bool:
    """Returns whether `quoted` leaves out the end of the line at this position, because it may be a secret."""
    return _before_secret(text, position) is not None


def _before_secret(text: str, position: int) -> re.Match[str] | None:
    return _BEFORE_SECRET.search(text, statement_start(text, position), line_at(text, position).stop)


def quoted(text: str, position: int) -> str:
    """Returns the line at this position in backticks, or the part of a long line that is around the position.

    People paste errors into bug reports, so the rest of a statement is left out after a word such as `password`.
    """
    line = line_at(text, position)
    secret = _before_secret(text, position)
    shown = without_secrets(text[line] if secret is None else f"{text[line.start : secret.end()]}…").strip(" \t")
    start = max(0, min(position - line.start - _QUOTED_MAX // 2, len(shown) - _QUOTED_MAX))
    end = start + _QUOTED_MAX
    return f"`{'…' if start else ''}{shown[start:end]}{'…' if end < len(shown) else ''}`"
