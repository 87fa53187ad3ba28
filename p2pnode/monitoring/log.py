"""The node's log: one JSON object per line in its home, and optionally on the terminal.

Each line has time, level, node and event, and the node's step and phase. A full file gets a number. Of the oldest one
only warnings and errors stay, in a file with the next number. Only the process that holds the home's lock may open its
log, so no two rename its files.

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
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from io import FileIO, TextIOWrapper
from logging import LogRecord, makeLogRecord
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any

import structlog

from p2pnode.arrays.series import by_rank
from p2pnode.errors import DiskError, disk_errors
from p2pnode.findings import Finding
from p2pnode.monitoring.levels import LEVELS, Console, Level
from p2pnode.remedies import usual_remedy
from p2pnode.system.files import exists, replace_file, write_all
from p2pnode.system.json_text import dump_json
from p2pnode.system.network_name import network_name
from p2pnode.system.outlet import Outlet, has_reader, send
from p2pnode.system.user_text import printable

Log = structlog.typing.FilteringBoundLogger

NOT_AS_SET_UP = "run.not-as-set-up"
"""The code of the event "not as set up". Warnings of `attach` have codes of their own."""

OPENED = "run opened"
"""The event with which a process names the network of all its further lines."""

STARTED = "node starts"
"""The event with which a node begins to take part. Homes of earlier releases name the network only in this one."""

_INFO = 20

_EVENT_WIDTH = 20

_TEXTS = ("peer", "reason", "note", "advice", "fault", "attacks")
"""The fields of a line that explain it, in the order of a sentence."""

_OLD_FILES = 3
"""Full files that are kept beside the present one, so that most of the allowed bytes are there."""

_CONDENSED_ONE_IN = 16
"""The warnings of deleted files take at most one in so many of the allowed bytes."""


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
        file = _File(path, bytes_max, console == "none")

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
    return list(_lines_of(*(_numbered(path, number) for number in range(_OLD_FILES + 1, 0, -1)), path))


def _numbered(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}")


def _lines_of(*files: Path) -> Iterator[str]:
    for file in filter(Path.is_file, files):
        yield from file.read_text(encoding="utf-8", errors="replace").splitlines()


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
    return replace(found, remedy=found.remedy or str(event.get("remedy") or ""))


def times_of(event: Mapping[str, object]) -> int:
    """Returns the number of equal warnings for which a line stands."""
    return times if isinstance(times := event.get("logged_times"), int) else 1


def by_importance(warnings: Sequence[tuple[Hashable, object]]) -> list[int]:
    """Returns the positions of these warnings, each a kind and a step, in the order in which they get room.

    The last one of each kind comes first, and then the first one of each kind. The others cover the run evenly.
    """
    kinds = [(kind, position) for position, (kind, _) in enumerate(warnings)]
    steps = (step if isinstance(step, int) else 0 for _, step in warnings)
    evenly = by_rank(step << 32 | position for position, step in enumerate(steps))
    last, first = sorted(dict(kinds).values(), reverse=True), dict(reversed(kinds)).values()
    return list(dict.fromkeys([*last, *first, *(key % 2**32 for key in evenly)]))


def _condensed(lines: Iterable[str], bytes_max: int) -> str:
    """Returns lines with the different warnings and errors, as far as they fit, each after one that names its run.

    The last line names the run with which the next file begins.
    """
    found: dict[tuple[str, Finding], tuple[str, dict[str, Any]]] = {}
    opening = network = ""
    words = OPENED, STARTED, '"warning"', '"error"'
    for event in events_in(line for line in lines if any(word in line for word in words)):
        if event.get("event") in (OPENED, STARTED):
            network, head = str(event.get("network")), {key: event.get(key) for key in ("node", "level", "timestamp")}
            opening = dump_json({**head, "event": OPENED, "network": network}) + "\n"
        elif (finding := finding_of(event)) is not None:
            _, first = found.setdefault((network, finding), (opening, {**event, "logged_times": 0}))
            first["logged_times"] += times_of(event)
    texts = [f"{its_opening}{dump_json(event)}\n" for its_opening, event in found.values()]
    kinds = [((network, one.code), event.get("step")) for (network, one), (_, event) in found.items()]
    room, kept = bytes_max - len(opening.encode()), []
    for position in by_importance(kinds):
        if (size := len(texts[position].encode())) <= room:
            room -= size
            kept.append(position)
    return "".join(texts[position] for position in sorted(kept)) + opening


class _File(RotatingFileHandler):
    """Appends lines to a file. Thread-safe.

    If the disk is full, lines go to the terminal instead: a node must be able to report why it stops.

    Args:
        bytes_max: of all files together; 0 for one file of any size.
        fall_back: whether to do so; False if the terminal has the lines anyway.
    """

    def __init__(self, path: Path, bytes_max: int, fall_back: bool) -> None:
        self._fall_back, self._condensed_max = fall_back, bytes_max // _CONDENSED_ONE_IN
        super().__init__(path, maxBytes=(bytes_max - self._condensed_max) // (1 + _OLD_FILES), backupCount=_OLD_FILES)
        assert self.stream is not None
        self._outlet = Outlet(self._report_dropped) if has_reader(self.stream.fileno()) else None

    def write(self, line: str) -> None:
        if self._outlet is None:
            self.handle(makeLogRecord({"msg": line}))
        elif self.stream is not None:
            self._outlet.put(partial(send, self.stream.fileno(), f"{line}\n".encode()))

    def doRollover(self) -> None:  # noqa: N802  as the library calls it
        """Saves the warnings of the oldest file, which the library then deletes. On a full disk, they are lost."""
        oldest, condensed = (_numbered(Path(self.baseFilename), number) for number in (_OLD_FILES, _OLD_FILES + 1))
        with suppress(OSError, DiskError):
            if exists(oldest) and (text := _condensed(_lines_of(condensed, oldest), self._condensed_max)):
                replace_file(condensed, lambda fd: write_all(fd, text.encode()))
        super().doRollover()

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
        remedy: dict[str, str] = {}  # people read it in the reason
        if (finding := finding_of(fields)) is not None:
            fields["code"], remedy = finding.code, {"remedy": finding.remedy}
            if not finding.remedy and event["level"] == "warning":
                fields["remedy"] = remedy["remedy"] = usual_remedy(finding.code)
        line = str(self._json(None, "", {**fields, **remedy}))
        self._file.write(line)
        if event["level"] in self._hidden:
            return
        with suppress(OSError):  # a node whose terminal has hung up must still save its model
            if self._console == "json":
                print(line, flush=True)
            elif self._console == "people":
                shown = {key: printable(value) if isinstance(value, str) else value for key, value in fields.items()}
                if "network" in shown:
                    shown["network"] = network_name(shown["network"])
                print(self._text(None, "", shown), file=sys.stderr, flush=True)

    debug = info = warning = error = critical = exception = _write
