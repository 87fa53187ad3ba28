"""The consoles, and how results are printed."""

from collections.abc import Callable, Iterable
from typing import Any

from rich.console import Console, ConsoleOptions, Group, RenderableType
from rich.segment import Segment
from rich.table import Table

from p2pnode.findings import Finding
from p2pnode.json_text import dump_json
from p2pnode.user_text import printable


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


def print_status(what: str, message: object) -> None:
    """Print a labelled line to standard error. The message may contain any characters."""
    people.print(what, end=" ", markup=True)
    people.print(str(message), markup=False, highlight=False, soft_wrap=True)


def print_findings(findings: Iterable[Finding]) -> None:
    for one in findings:
        print_status("[yellow]note[/]", one)


def print_result(result: Any, show: Callable[[Any], RenderableType], *, as_json: bool) -> None:  # noqa: ANN401
    """Print a result as JSON, or what `show` makes of it for people."""
    if as_json:
        print(dump_json(result, indent=2))
    else:
        shown = show(result)
        answer.print(shown, markup=False, highlight=False, soft_wrap=not isinstance(shown, Table | Group))
