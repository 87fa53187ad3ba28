"""Proposes what a person may have meant by a wrong line or value of a TOML file.

These are guesses, with the likeliest first. Nothing acts on them: the caller tries each, and advises one that works.
"""

import json
import re
import tomllib
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from difflib import get_close_matches

from p2pnode.system.toml_places import TOKEN

_TRUTHS = dict.fromkeys(("true", "yes", "on", "1"), "true") | dict.fromkeys(("false", "no", "off", "0"), "false")

_LOOKALIKES = str.maketrans("“”„«»‘’‚´−–—", '"""""' + "''''---")

# No group is repeated possessively, because Python before 3.11.5 then matches too much.
_TEXT_OR_CHARACTER = re.compile(r"""(?P<kept>"(?:[^"\\]|\\.)*"|'[^']*+'|#.*)|[“”„«»"](?P<double>[^“”«»"]*+)[“”«»"]|.""")
_ENTRY = re.compile(r"(\s*+)-*+([\w.-]++(?: [\w-]++)*(?=\s*+[=:])|[\w.-]++(?=\s))(\s*+[=:]*+\s*+)(.*)")


def lines_for(line: str, *, in_list: bool) -> Iterator[str]:
    """Yields the lines that may have been meant by one that is no TOML. A line inside a list needs no key."""
    plain_lines = dict.fromkeys((_TEXT_OR_CHARACTER.sub(_plain_outside_text, line), "".join(map(_plain, line))))
    yield from plain_lines
    for plain in plain_lines:
        yield re.sub(r"(?<!\S)(?://|;)", "#", plain, count=1)
        comment = next((token.start() for token in TOKEN.finditer(plain) if token[0][0] == "#"), None)
        code = plain[:comment].rstrip()
        rest = plain[len(code) :]
        if code.lstrip().startswith("["):
            yield from (header + rest for header in headers_for(code))
        before, value = "", code if in_list else ""
        if entry := _ENTRY.fullmatch(code):
            indent, key, sign, value = entry.groups()
            before = indent + key.replace(" ", "_") + (sign if sign.strip() == "=" else " = ")
        if value and value.lower() not in ("none", "null"):
            yield from (before + one + rest for shape in _punctuated(value) for one in values_for(shape))


def headers_for(header: str) -> tuple[str, str]:
    """Returns the header as that of a table, and as that of one table in a list. The nearer one comes first."""
    single = f"[{header.strip('[] ')}]"
    return (f"[{single}]", single) if "[[" in header or "]]" in header else (single, f"[{single}]")


def values_for(value: str, choices: Sequence[str] = ()) -> Iterator[str]:
    """Yields the same value as other types, and as the nearest of the choices."""

    def nearest(word: str) -> str:
        return next(map(json.dumps, get_close_matches(_bare(word).lower(), choices, n=1)), word)

    if value.startswith("[") and " " in value.strip("[] ") and not re.search(r"""[,="']""", value.rstrip(",")):
        return  # These bare words may be one item or several.
    shapes = [value]
    if value.startswith("["):
        shapes.append(value[1:-1].strip())
    elif not re.search(r"[ ,;]", value):  # Otherwise it is open where one item ends.
        shapes.append(f"[{value}]")
    for shape in shapes:
        for convert in (_valid, _number, _truth, _text, nearest):
            yield _with_each_word(shape, convert)


def odd_character(line: str) -> str | None:
    """Names the first character that only looks like one of TOML's, or that cannot be seen."""
    for found in _TEXT_OR_CHARACTER.finditer(line):
        for column, one in enumerate(found[0], found.start() + 1):
            if _plain(one) != one and (not found["kept"] or unicodedata.category(one) == "Cc"):
                name = "curly quote" if one in "“”„‘’‚" else unicodedata.name(one, "control character").lower()
                return f"the {name.replace('no-break', 'non-breaking')} in column {column}"
    return None


def _plain(character: str) -> str:
    plain = unicodedata.normalize("NFKC", character.translate(_LOOKALIKES))
    return plain if plain.isprintable() or plain == "\t" else ""


def _plain_outside_text(found: re.Match[str]) -> str:
    return found["kept"] or (_plain(found[0]) if found["double"] is None else f'"{found["double"]}"')


def _punctuated(value: str) -> Iterator[str]:
    """Yields the value with the commas, brackets and quotes that it may lack, or without those that it has too many."""
    yield value.rstrip(";")
    yield value.rstrip(",")
    if re.fullmatch(r"-?(0,\d+|\d+,(\d\d?|\d{4,}))", value):  # 1,000 has two readings.
        yield value.replace(",", ".")
    yield re.sub(r"""(?<=["'\d])(?:; *| +)(?=["'\d])""", ", ", value)
    yield re.sub(r"""(?<=["'\w]): """, " = ", value)
    yield from (f"{value},", f"{value}]", f"{value} }}")
    if "," in value or value != value.strip("[](){}"):  # Otherwise it is open where one item ends.
        yield f"[{value.strip('[](){}')}]"
    if not re.search(r"""[][{}"']""", _bare(value)):
        yield json.dumps(_bare(value), ensure_ascii=False)
    elif value.count('"') % 2:
        yield "[" + ", ".join(_text(item.strip()) for item in value.strip("[]").split(",")) + "]"


def _with_each_word(value: str, convert: Callable[[str], str]) -> str:
    def converted(token: re.Match[str]) -> str:
        is_key = value[token.end() :].lstrip().startswith("=")
        return token[0] if is_key or token[0][0] in "[]{},=#\n" else convert(token[0])

    return TOKEN.sub(converted, value)


def _parsed(word: str) -> object:
    try:
        return tomllib.loads(f"v = {word}")["v"]
    except (ValueError, RecursionError):
        return None


def _bare(word: str) -> str:
    return word.strip("\"'")


def _valid(word: str) -> str:
    readings = (word,) if word[0] in "\"'" else (word, word.lower(), _number(word))
    return next((one for one in readings if _parsed(one) is not None), _text(word))


def _text(word: str) -> str:
    if isinstance(_parsed(word), str) or re.search(r"[][;]|\d \d", word):  # The latter may be a part of a list.
        return word
    return f"'{_bare(word)}'" if "\\" in word else json.dumps(_bare(word), ensure_ascii=False)


def _truth(word: str) -> str:
    return _TRUTHS.get(_bare(word).lower(), word)


def _number(word: str) -> str:
    try:
        return str(int(_bare(word))) if _bare(word).isdecimal() else repr(float(_bare(word))).removesuffix(".0")
    except ValueError:
        return word
