"""Shows text from files, paths and peers as text, so that it cannot steer a terminal."""

import re
import sys
from io import TextIOWrapper

_STEERING = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control codes but tab and line feed, overrides of the writing direction, and what no encoding can write."""


def prepare_streams() -> None:
    """Let files and pipes have UTF-8 in any locale. A terminal keeps its encoding, and escapes what that lacks."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(encoding=stream.encoding if stream.isatty() else "utf-8", errors="backslashreplace")


def printable(text: str) -> str:
    """The text with its control codes spelled out as Python does. It keeps its lines."""
    return _STEERING.sub(lambda found: ascii(found[0])[1:-1], text)


def one_line(text: str) -> str:
    """As `printable`, for a name or value that must not begin a line of its own."""
    return printable(text).replace("\n", "\\n")
