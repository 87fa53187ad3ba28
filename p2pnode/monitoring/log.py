"""The node's log: one JSON object per line in its home, and optionally on the terminal.

Each line has time, level, node and event, and the node's step and phase. A full file gets a number, and the oldest one
is deleted. Only the process that holds the home's lock may open its log, so no two rename its files.

A warning or an error is also a `Finding`, and its line has `code` and `remedy`. Unless the caller gives a `code`, it
follows from the event. `docs/reference/findings.md` lists all codes, so an event with new words must give its old code.

A kill or a full disk may leave half a line. The next event then begins on a line of its own.

A log whose file is a pipe or a terminal goes through an `Outlet`. For the terminal's own lines, see
`p2pnode.system.streams`.
"""

import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from io import FileIO, TextIOWrapper
from logging import LogRecord, makeLogRecord
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any

import structlog

from p2pnode.errors import disk_errors
from p2pnode.findings import Finding
from p2pnode.monitoring.levels import LEVELS, Console, Level
from p2pnode.system.json_text import dump_json
from p2pnode.system.lan_text import for_machine
from p2pnode.system.network_name import network_name
from p2pnode.system.outlet import Outlet, has_reader
from p2pnode.system.user_text import printable

Log = structlog.typing.FilteringBoundLogger

NOT_AS_SET_UP = "run.not-as-set-up"
"""The code of the event "not as set up". Warnings of `attach` have codes of their own, and this as `former_code`."""

_INFO = 20

_EVENT_WIDTH = 20

_TEXTS = ("peer", "reason", "note", "advice", "fault", "attacks")
"""The fields of a line that explain it, in the order of a sentence."""

_OLD_FILES = 3
"""Full files that are kept beside the present one, so that at least three quarters of the allowed bytes are there."""


def open_log(
    path: Path,
    name: str,
    console: Console = "none",
    shown: Level = "info",
    where: Callable[[], Mapping[str, object]] = dict,
    bytes_max: int = 0,
    watch: Callable[[Mapping[str, object]], None] = lambda _: None,
) -> Log:
    """A logger that appends to `path`, and also writes to the terminal: text on standard error, or JSON on standard
    output.

    Args:
        shown: lowest level for the terminal; the file has all.
        where: returns the node's step and phase. Any thread may call it.
        bytes_max: of all files together, before the oldest is deleted; 0 keeps one file for ever.
        watch: receives each event, in any thread.

    Raises:
        DiskError: if the file cannot be opened.
    """
    with disk_errors(path):
        file = _File(path, bytes_max // (1 + _OLD_FILES), console == "none")

    def add_position(_: object, __: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
        watch(event)
        return {**where(), **event}

    log: Log = structlog.wrap_logger(
        _Tee(file, console, shown),
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper("iso", utc=True),
            add_position,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(_INFO),
        context_class=dict,
        node=name,
    )
    return log


def read_log(path: Path) -> list[str]:
    """The lines of a log, oldest first, from all its files."""
    files = [path.with_name(f"{path.name}.{number}") for number in range(_OLD_FILES, 0, -1)]
    texts = (file.read_text(encoding="utf-8", errors="replace") for file in (*files, path) if file.is_file())
    return [line for text in texts for line in text.splitlines()]


def events_in(lines: Iterable[str]) -> Iterator[dict[str, Any]]:
    """The events of a log, without the half lines that a kill or a full disk leaves."""
    for line in lines:
        with suppress(ValueError, RecursionError):
            if isinstance(event := json.loads(line), dict):
                yield event


def code_of(group: str, words: object) -> str:
    """`run.rounds-missed`, of "run" and "rounds missed"."""
    return f"{group}.{'-'.join(re.findall('[a-z]+', str(words).lower()))}"


def finding_of(event: Mapping[str, object]) -> Finding | None:
    """The finding of a warning or an error, also of an earlier release. It is a note: the run may yet succeed."""
    if event.get("level") not in ("warning", "error"):
        return None
    message = ": ".join(str(event[key]) for key in _TEXTS if event.get(key) is not None) or event.get("event")
    found = Finding.of(str(event.get("code") or code_of("run", event.get("event"))), "note", message)
    remedy, former_code = found.remedy or str(event.get("remedy") or ""), str(event.get("former_code") or "")
    return replace(found, remedy=remedy, former_code=former_code)


class _File(RotatingFileHandler):
    """Appends lines to a file. Thread-safe.

    If the disk is full, lines go to the terminal instead: a node must be able to report why it stops.

    Args:
        bytes_max: size above which the file gets a number; 0 for any size.
        fall_back: whether to do so; False if the terminal has the lines anyway.
    """

    def __init__(self, path: Path, bytes_max: int, fall_back: bool) -> None:
        self._fall_back = fall_back
        super().__init__(path, maxBytes=bytes_max, backupCount=_OLD_FILES)
        assert self.stream is not None
        self._outlet = Outlet(self._report_dropped) if has_reader(self.stream.fileno()) else None

    def write(self, line: str) -> None:
        if self._outlet is None:
            self.handle(makeLogRecord({"msg": line}))
        elif self.stream is not None:
            self._outlet.send(self.stream.fileno(), f"{line}\n".encode())

    def flush(self) -> None:
        """Gives the reader of a pipe a moment for the last lines. The library calls this when the process ends."""
        if self._outlet is not None:
            self._outlet.drain()

    def _report_dropped(self, lines: int) -> None:
        self.write(dump_json({"event": "log lines dropped", "level": "info", "lines": lines}))

    def format(self, record: LogRecord) -> str:
        line = str(record.msg)
        return line if self._ends_complete() else f"\n{line}"

    def _ends_complete(self) -> bool:
        """Whether the last line is complete."""
        assert self.stream is not None
        file = self.stream.fileno()
        size = os.fstat(file).st_size
        return not size or os.pread(file, 1, size - 1) == b"\n"

    def handleError(self, record: LogRecord) -> None:  # noqa: N802  as the library calls it
        if self._fall_back:
            with suppress(OSError):
                print(record.msg, file=sys.stderr, flush=True)

    def _open(self) -> TextIOWrapper:
        """Without a buffer, in which lines would stay while the disk is full."""
        return TextIOWrapper(FileIO(self.baseFilename, "a+"), encoding="utf-8", write_through=True)


class _Tee:
    """Writes events to the file and to the terminal."""

    def __init__(self, file: _File, console: Console, shown: Level) -> None:
        self._file = file
        self._console = console
        self._hidden = LEVELS[: LEVELS.index(shown)]
        self._json = structlog.processors.JSONRenderer(dump_json)
        self._exceptions = structlog.processors.ExceptionRenderer()
        # The default traceback shows local variables, which may hold training data.
        self._text = structlog.dev.ConsoleRenderer(
            _EVENT_WIDTH,
            colors=bool(sys.stderr and sys.stderr.isatty()),
            exception_formatter=structlog.dev.plain_traceback,
        )

    def _write(self, **event: object) -> None:
        fields = self._exceptions(None, "", dict(event))
        remedy = {}  # people read it in the reason
        if (finding := finding_of(fields)) is not None:
            fields["code"], remedy = finding.code, {"remedy": finding.remedy}
        line = str(self._json(None, "", {**fields, **remedy}))
        self._file.write(line)
        if event["level"] in self._hidden:
            return
        with suppress(OSError):  # a node whose terminal has hung up must still save its model
            if self._console == "json":
                print(line, flush=True)
            elif self._console == "people":
                shown = {
                    key: printable(for_machine(value)) if isinstance(value, str) else value
                    for key, value in fields.items()
                }
                shown.pop("former_code", None)  # Only programs need it.
                if "network" in shown:
                    shown["network"] = network_name(shown["network"])
                print(self._text(None, "", shown), file=sys.stderr, flush=True)

    debug = info = warning = error = critical = exception = _write
