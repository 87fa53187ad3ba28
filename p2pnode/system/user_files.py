"""Reads the files that users supply, within a size limit, and in the encodings and line ends that editors save.

Every function raises a ConfigError that states the path, the cause and a remedy. The argument `limit` is a number of
bytes. The argument `remedy` is the advice that the error gives if the file is missing or cannot be read.
A file that this user may not read gets the advice of `p2pnode.system.access` instead.
"""

import json
import re
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError
from p2pnode.system.access import require_access

SETTINGS_BYTES_MAX = 2**22
"""A TOML file of settings may have at most this many bytes. A site's policy may list all columns of a table twice."""

RECORD_FILE_BYTES_MAX = 2**22
"""A file with a genesis, a member's card, a certificate or a proof may have at most this many bytes.

A genesis of 1,024 members takes less than 1 MiB.
"""

RESULTS_BYTES_MAX = 2**28
"""A file with a run's summary, its history, or the results of an experiment may have at most this many bytes."""

_PIECE_BYTES = 2**20

_TOML_SYNTAX = (
    """write each key once, as key = value, with plain spaces and quotes: "text", 'C:\\path', 0.5, true, ["a", "b"]"""
)


def require_size(path: Path, limit: int, remedy: str) -> None:
    """Raises ConfigError if a file is missing or has more than `limit` bytes. It does not read the file.

    `remedy` is the advice that the error gives if the file is missing or inaccessible.
    """
    with _reading(path, remedy):
        if path.stat().st_size > limit:
            raise _too_large(path, limit)


_LONG_KEY = re.compile(r"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){64}""")
"""Matches a dotted TOML key of over 64 parts. The parser's time and memory grow with the square of their number."""


def read_bytes(path: Path, limit: int, remedy: str) -> bytes:
    """Returns the whole content of a file or pipe, and raises ConfigError if it has more than `limit` bytes.

    If the file is missing or cannot be read, the ConfigError gives `remedy` as its advice.
    """
    require_size(path, limit, remedy)
    content = bytearray()
    with _reading(path, remedy), path.open("rb") as file:
        while piece := file.read(_PIECE_BYTES):
            content += piece
            # A pipe has no size in advance, and a file may grow, so the limit is checked again while reading.
            if len(content) > limit:
                raise _too_large(path, limit)
    return bytes(content)


def read_lines(path: Path, limit: int, remedy: str) -> Iterator[bytes]:
    """Yields the lines of a file of any size, each with its line end.

    Raises:
        ConfigError: if a line has more than `limit` bytes, or if the file cannot be read. In the second case, the error
            gives `remedy` as its advice.
    """
    with _reading(path, remedy), path.open("rb") as file:
        while line := file.readline(limit + 1):
            if len(line) > limit:
                raise _too_large(f"a line of {path}", limit)
            yield line


def read_text(path: Path, limit: int, remedy: str) -> str:
    """Returns the text of a file in UTF-8, UTF-16 or UTF-32. All line ends become line feeds.

    Raises:
        ConfigError: if the file has more than `limit` bytes, cannot be decoded, or cannot be read. In the last case,
            the error gives `remedy` as its advice.
    """
    data = read_bytes(path, limit, remedy)
    try:
        return data.decode(json.detect_encoding(data)).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{path}: line {line} is not {error.encoding.upper()}",
            remedy="save it as UTF-8",
            code="file.wrong-encoding",
        ) from error


def with_line_feeds(code: bytes) -> bytes:
    """Returns Python source with a line feed at each line end. Python reads it so, and its digest must be of this."""
    return code.replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def read_json(path: Path, limit: int, remedy: str, damaged: str = "mend it, or copy it again") -> dict[str, Any]:
    """Returns the JSON object in a file of at most `limit` bytes.

    A key that appears twice in one object is refused, because people and parsers disagree on which value counts.

    Args:
        remedy: the advice that the error gives if the file is missing or cannot be read.
        damaged: the advice that the error gives if the content is not a JSON object.

    Raises:
        ConfigError: if the file is unreadable or too large, is not a JSON object, or repeats a key.
    """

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


def read_toml(path: Path, remedy: str) -> dict[str, Any]:
    """Returns the values in a TOML file of at most `SETTINGS_BYTES_MAX` bytes.

    Raises:
        ConfigError: as `read_text`, or if the file is not TOML.
    """
    text = read_text(path, SETTINGS_BYTES_MAX, remedy)
    if _LONG_KEY.search(text):
        raise ConfigError(f"{path}: a key has more than 64 parts", remedy="mend that line", code="file.key-too-long")
    try:
        return tomllib.loads(text + "\n")  # Without a line end, an error in the last line would have no line number.
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"{path}: not TOML ({str(error)[-500:]})", remedy=_TOML_SYNTAX, code="file.not-toml"
        ) from error


@contextmanager
def _reading(path: Path, remedy: str) -> Iterator[None]:
    """Turns any OSError in the block into a ConfigError that names the path.

    The error gives this remedy, unless the file's permissions are the cause.
    """
    try:
        yield
    except OSError as error:
        require_access(path, code="file.unreadable")
        raise ConfigError(f"{path}: {error.strerror}", remedy=remedy, code="file.unreadable") from error


def _too_large(what: str | Path, limit: int) -> ConfigError:
    return ConfigError(
        f"{what}: larger than the limit of {limit:,} bytes",
        remedy="check that it is the right file",
        code="file.too-large",
    )
