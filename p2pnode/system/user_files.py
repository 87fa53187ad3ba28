"""Reads the files that users bring: within a size limit, and as editors save them.

Every function raises ConfigError with the path, the cause and a remedy.
"""

import codecs
import json
import re
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError

SETTINGS_BYTES_MAX = 2**18
"""A TOML file. The parser may take a thousand times as much memory."""

RECORD_FILE_BYTES_MAX = 2**22
"""A genesis, card, certificate or proof. A genesis of 1,024 members has under 1 MiB."""

RESULTS_BYTES_MAX = 2**28
"""A summary, a history, or the results of an experiment."""

KEY_PARTS_MAX = 16
"""Parts of a dotted TOML key. The parser's time and memory grow with their square."""

_PIECE_BYTES = 2**20

_MARKS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)

# Closing quotes are optional, so that no character is scanned twice.
_STRING_OR_COMMENT = re.compile(
    r"""
      "{3} (?: [^"\\] | \\. | "(?!"") )*+ "{0,5}
    | '{3} (?: [^'] | '(?!'{2}) )*+ '{0,5}
    | " (?: [^"\\\n] | \\. )*+ "?
    | ' [^'\n]*+ '?
    | \# [^\n]*+
    """,
    re.VERBOSE | re.DOTALL,
)
_LONG_KEY = re.compile(rf"(?:\.[ \t]*+[\w-]++[ \t]*+){{{KEY_PARTS_MAX}}}")


def require_size(path: Path, limit: int, remedy: str) -> None:
    """Refuse a file that is missing or has more than `limit` bytes, without reading it."""
    with _reading(path, remedy):
        if path.stat().st_size > limit:
            raise _too_large(path, limit)


def read_bytes(path: Path, limit: int, remedy: str) -> bytes:
    """The content of a file or pipe of at most `limit` bytes. `remedy` is for one that cannot be read."""
    require_size(path, limit, remedy)
    content = bytearray()
    with _reading(path, remedy), path.open("rb") as file:
        while piece := file.read(_PIECE_BYTES):
            content += piece
            if len(content) > limit:
                raise _too_large(path, limit)
    return bytes(content)


def read_lines(path: Path, limit: int, remedy: str) -> Iterator[bytes]:
    """The lines of a file of any size, with their ends. Each has at most `limit` bytes."""
    with _reading(path, remedy), path.open("rb") as file:
        while line := file.readline(limit + 1):
            if len(line) > limit:
                raise _too_large(f"a line of {path}", limit)
            yield line


def read_text(path: Path, limit: int, remedy: str) -> str:
    """The text of a file in UTF-8, or in the encoding of its byte order mark. All line ends become line feeds."""
    data = read_bytes(path, limit, remedy)
    encoding = next((name for marks, name in _MARKS if data.startswith(marks)), "utf-8-sig")
    try:
        return data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{path}: line {line} is not {error.encoding.upper()}",
            remedy="save it as UTF-8",
            code="file.wrong-encoding",
        ) from error


def read_json(path: Path, limit: int, remedy: str, damaged: str = "mend it, or copy it again") -> dict[str, Any]:
    """The JSON object in a file. It refuses a repeated key, which people and parsers read differently."""

    def table(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if len(values := dict(pairs)) < len(pairs):
            key, count = Counter(key for key, _ in pairs).most_common(1)[0]
            raise ConfigError(
                f"{path}: the key {key[:80]!r} appears {count} times", remedy="keep one", code="file.repeated-key"
            )
        return values

    try:
        value = json.loads(read_bytes(path, limit, remedy), object_pairs_hook=table)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path}: not JSON ({error})", remedy=damaged, code="file.not-json") from error
    if not isinstance(value, dict):
        raise ConfigError(f"{path}: not a JSON object", remedy=damaged, code="file.not-a-json-object")
    return value


def read_toml(path: Path, limit: int, remedy: str) -> dict[str, Any]:
    """The table in a TOML file."""
    text = read_text(path, limit, remedy)
    if _LONG_KEY.search(_STRING_OR_COMMENT.sub("_", text)):
        raise ConfigError(
            f"{path}: a key has more than {KEY_PARTS_MAX} parts", remedy="mend that line", code="file.key-too-long"
        )
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"{path}: not TOML ({str(error)[-500:]})", remedy="mend that line", code="file.not-toml"
        ) from error


@contextmanager
def _reading(path: Path, remedy: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}", remedy=remedy, code="file.unreadable") from error


def _too_large(what: str | Path, limit: int) -> ConfigError:
    return ConfigError(
        f"{what}: larger than the limit of {limit:,} bytes",
        remedy="check that it is the right file",
        code="file.too-large",
    )
