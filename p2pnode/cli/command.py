"""The class of all commands: a short help, and remedies that fit the command."""

import inspect
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.panel import Panel as Frame
from rich.table import Column, Table
from rich.text import Text
from typer.core import TyperCommand, TyperGroup

from p2pnode.cli.console import answer
from p2pnode.config.settings.declaration import Panel
from p2pnode.config.settings.remedies import remedies_for
from p2pnode.system.access import require_access

OPTIONS_IN_ONE_PANEL = 15
"""A command with no more options lists them as it defines them."""

_ALL = "p2pnode.help-all"

_PRIVATE = ("home", "folders", "keys")
"""These parameters name homes or secrets, which no remedy opens to a group."""


def _without_type_of_flags(parameters: list[Any]) -> list[Any]:
    """Returns the parameters, `--help` among them. Typer would show `<bool>` after a flag, as if it took a value."""
    for one in parameters:
        if getattr(one, "is_flag", False):
            one.metavar = ""
    return parameters


def _explain_unreadable(error: typer.BadParameter, words: Sequence[str]) -> None:
    """Raises a ConfigError with cause and remedy if typer has refused one of these words as an unreadable path."""
    for path in (*words, *(word.partition("=")[2] for word in words)):
        if error.message.endswith(f"{path!r} is not readable."):
            require_access(Path(path), code="file.unreadable", private=getattr(error.param, "name", "") in _PRIVATE)


class Group(TyperGroup):
    """A command that has other commands below it."""

    def get_params(self, ctx: Any) -> list[Any]:  # noqa: ANN401
        return _without_type_of_flags(super().get_params(ctx))


class Command(TyperCommand):
    """A command whose `--help` shows the usual options, and `--help-all` the rest."""

    @property
    def options(self) -> list[Any]:
        return [one for one in self.params if one.param_type_name == "option"]

    def get_params(self, ctx: Any) -> list[Any]:  # noqa: ANN401
        return _without_type_of_flags(super().get_params(ctx))

    def drops(self, ctx: Any) -> Mapping[str, str]:  # noqa: ANN401  typer keeps this class private
        """As in `remedies_for`."""
        return {}

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401
        words = args.copy()  # the parser consumes its list
        try:
            return super().parse_args(ctx, args)
        except typer.BadParameter as error:
            _explain_unreadable(error, words)
            raise

    def invoke(self, ctx: Any) -> Any:  # noqa: ANN401
        with remedies_for({flag for one in self.options if not one.hidden for flag in one.opts}, self.drops(ctx)):
            return super().invoke(ctx)

    def format_help(self, ctx: Any, formatter: Any) -> None:  # noqa: ANN401
        if all(one.name != HELP_ALL.name for one in self.options):
            super().format_help(ctx, formatter)
            return
        text, heading, examples = inspect.cleandoc(self.help or "").partition("\n\nExample")
        paragraphs = [" ".join(paragraph.split()) for paragraph in text.split("\n\n")]
        usage = " ".join(["Usage:", ctx.command_path, *self.collect_usage_pieces(ctx)])
        answer.print("\n\n".join([usage, *paragraphs]) + heading + examples.replace("\n\n", "\n"), highlight=False)
        if ctx.meta.get(_ALL):
            self._print_all_options(ctx)
            return
        table = Table(box=None, pad_edge=False, show_header=False)
        parameters: list[Any] = self.params
        for one in parameters:
            if not one.hidden and one.rich_help_panel in (None, Panel.USUAL):
                table.add_row(Text(f"  {_spelled(one)}", "bold cyan"), f"{one.help}{_default(one)}")
        answer.print(f"\n{Panel.USUAL}:", table)

    def _print_all_options(self, ctx: Any) -> None:  # noqa: ANN401
        """Prints each panel in two columns. Typer's six would cut the options' names on a narrow screen."""
        tables: defaultdict[str, Table] = defaultdict(
            lambda: Table.grid(Column(no_wrap=True), Column(overflow="fold"), padding=(0, 2))
        )
        for one in self.get_params(ctx):
            if record := one.get_help_record(ctx):
                names = Text(record[0].replace(" / ", "\n"), "bold cyan")
                panel = getattr(one, "rich_help_panel", None)  # In an older typer, `--help` has none.
                tables[panel or Panel.USUAL].add_row(names, Text(record[1]))
        answer.print("", *(Frame(table, title=title, title_align="left") for title, table in tables.items()))


def _spelled(parameter: Any) -> str:  # noqa: ANN401
    if parameter.param_type_name == "argument":
        return str(parameter.name.upper())
    return str(parameter.opts[0]) + ("" if parameter.is_flag else " …")


def _default(parameter: Any) -> str:  # noqa: ANN401
    if parameter.required:
        return " Required."
    return "" if parameter.default is None or parameter.default is False else f" Default: {parameter.default}."


def _show_all(context: typer.Context, wanted: bool) -> None:
    if wanted and not context.resilient_parsing:
        context.meta[_ALL] = True
        typer.echo(context.get_help(), color=context.color)
        raise typer.Exit


HELP_ALL = inspect.Parameter(
    "help_all",
    inspect.Parameter.KEYWORD_ONLY,
    default=False,
    annotation=Annotated[
        bool, typer.Option("--help-all", callback=_show_all, is_eager=True, help="Show all options and exit.")
    ],
)
