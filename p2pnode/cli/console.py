"""The consoles, and how results are printed."""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import takewhile
from pathlib import Path

from rich.console import Console, ConsoleOptions, Group, RenderableType
from rich.segment import Segment
from rich.table import Table

from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.findings import Finding, Refusal
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_text import printable


class TextConsole(Console):
    """Prints strings as they are: no markup, emoji names or control codes. Styles come from `rich.text.Text`."""

    def __init__(self, *, stderr: bool = False) -> None:
        super().__init__(stderr=stderr, markup=False, emoji=False)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else Segment(printable(segment.text), segment.style)


people = TextConsole(stderr=True)
"""Standard error, for progress and messages."""

answer = TextConsole()
"""Standard output, for results."""

_result_printed = ContextVar("_result_printed", default=False)
"""Whether standard output has a whole JSON document, which a further line would spoil."""


def fits(table: RenderableType, width: int) -> bool:
    """Whether a terminal of so many columns shows the table without breaking or cutting a cell."""
    return answer.measure(table, options=answer.options.update_width(sys.maxsize)).maximum <= width


def print_status(what: str, message: object) -> None:
    """Print a labelled line to standard error. The message may contain any characters."""
    people.print(what, end=" ", markup=True)
    people.print(str(message), markup=False, highlight=False, soft_wrap=True)


def print_notes(*notes: object) -> None:
    for note in notes:
        print_status("[yellow]note[/]", note)


def warn_of_suffix(file: Path, content: str, suffixes: Sequence[str], advice: str = "") -> None:
    """Warns if a written file has a suffix, and that is none of its format's."""
    if file.suffix.lower() not in ("", *suffixes):
        print_status(
            "[yellow]warning[/]", f"{file}: the file holds {content}. Remedy: name it {file.stem}{suffixes[0]}{advice}"
        )


def print_result[Result](result: Result, show: Callable[[Result], RenderableType], *, as_json: bool) -> None:
    """Print a result as JSON, or what `show` makes of it for people."""
    if as_json:
        print(dump_json(result, indent=2))
        _result_printed.set(True)
    else:
        shown = show(result)
        answer.print(shown, markup=False, highlight=False, soft_wrap=not isinstance(shown, Table | Group))


@contextmanager
def findings_as_json() -> Iterator[None]:
    """With `--json`, print why the command ends. The line also fits into a stream of events, as of `run`."""
    _result_printed.set(False)
    try:
        yield
    except (Exception, SystemExit) as error:
        wanted = "--json" in takewhile("--".__ne__, sys.argv) and not _result_printed.get()
        if wanted and (found := _findings_of(error)):
            event = "failed" if found[0].code == "command.failed" else "refused"
            line = {"event": event, "level": "error", "findings": [one.as_json() for one in found]}
            if isinstance(error, P2PNodeError):
                line["error"] = error.code
            with suppress(OSError):  # the reader has left
                print(dump_json(line))
        raise


def _findings_of(error: BaseException) -> Sequence[Finding]:
    if isinstance(error, Refusal):
        return error.findings
    if isinstance(error, SystemExit):  # typer exits while it handles a usage error, whose class it keeps private
        describe = getattr(error.__context__, "format_message", None)
        return [] if describe is None else [Finding("command.usage", "bad", describe(), "see the command's --help")]
    if isinstance(error, ConfigError):
        return [Finding.of("command.refused", "bad", error)]
    if isinstance(error, P2PNodeError):
        return [Finding.of("command.failed", "bad", error)]
    return [Finding.of("command.failed", "bad", repr(error))]
