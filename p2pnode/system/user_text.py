"""Makes text from files, paths and peers safe to print, so that it cannot steer a terminal or a shell."""

import re
import shlex
import sys
from io import TextIOWrapper
from pathlib import PurePath

ID_DIGITS = 8
"""Hexadecimal digits by which a proposal is shown. Fewer are enough to name one."""

_STEERING = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""This pattern matches the characters that are escaped before they are printed.

They are the control codes except tab and line feed, Unicode's line and paragraph separators, the overrides of the
writing direction, and surrogates, which no encoding can write.
"""


def prepare_streams() -> None:
    """Configures stdout and stderr to write UTF-8 to files and pipes, whatever the locale is.

    A terminal keeps its own encoding, and gets backslash escapes for the characters that this encoding lacks.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(encoding=stream.encoding if stream.isatty() else "utf-8", errors="backslashreplace")


def printable(text: str) -> str:
    """Returns the text with its control codes replaced by Python's backslash escapes. Line feeds and tabs stay."""
    return _STEERING.sub(lambda found: ascii(found[0])[1:-1], text)


def one_line(text: str) -> str:
    """Returns the text as one line that is safe to print: backslash escapes replace its control codes and line feeds.

    Use this function for a name or value that must not begin a line of its own.
    """
    return printable(text).replace("\n", "\\n")


def quoted(word: object) -> str:
    """Returns a path or a value as one word of a shell. Every value in a printed command needs that, as users paste it.

    A path that begins with a hyphen gets `./` in front, so that it is no flag.
    """
    return shlex.quote(f"./{word}" if isinstance(word, PurePath) and str(word).startswith("-") else str(word))


def quoted_name(name: str) -> str:
    """Returns the name of a column as one word of a shell. It always has quotes, which set it apart in a sentence."""
    return f"'{name}'" if (word := quoted(name)) == name else word


def number(value: float | None, form: str) -> str:
    """The formatted number, in scientific notation if it would read 0 but is not, or a dash for None."""
    if value is None:
        return "–"
    text = f"{value:{form}}"
    return text if not value or text.strip("-0.") else f"{value:.1e}"
