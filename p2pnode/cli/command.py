"""What all commands share: options from dataclasses and the table of settings, a short help, and fitting remedies."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

import typer
from rich.table import Table
from rich.text import Text
from typer.core import TyperCommand

from p2pnode.cli.console import answer
from p2pnode.config.settings.declaration import Choices, Panel, Setting
from p2pnode.config.settings.remedies import remedies_for
from p2pnode.config.settings.table import OPTIONS, Entry, choose
from p2pnode.findings import Finding, unless_bad

OPTIONS_IN_ONE_PANEL = 15
"""A command with no more options lists them as it defines them."""

_ALL = "p2pnode.help-all"


@dataclass(frozen=True)
class Only:
    """Annotates the `Choices` of a command that honours some settings. It hides the other flags, and refuses them."""

    honours: Callable[[Setting], bool]
    cause: str

    def require(self, chosen: Choices) -> None:
        """Raise `ConfigError` if another setting is in use."""
        unless_bad(
            Finding(
                f"unsupported.{entry.flag.removeprefix('--')}",
                "bad",
                f"{entry.flag}: {self.cause}",
                "leave it out, or try it on real nodes by `p2pnode testnet`",
            )
            for entry in OPTIONS.values()
            if entry.in_use(chosen) and not self.honours(entry.setting)
        )


class Command(TyperCommand):
    """A command whose `--help` shows the usual options, and `--help-all` the rest."""

    @property
    def options(self) -> list[Any]:
        return [one for one in self.params if one.param_type_name == "option"]

    def drops(self, ctx: Any) -> Mapping[str, str]:  # noqa: ANN401  typer keeps this class private
        """As in `remedies_for`."""
        return {}

    def invoke(self, ctx: Any) -> Any:  # noqa: ANN401
        with remedies_for({flag for one in self.options if not one.hidden for flag in one.opts}, self.drops(ctx)):
            return super().invoke(ctx)

    def format_help(self, ctx: Any, formatter: Any) -> None:  # noqa: ANN401
        if ctx.meta.get(_ALL) or all(one.name != _HELP_ALL.name for one in self.options):
            super().format_help(ctx, formatter)
            return
        text, heading, examples = inspect.cleandoc(self.help or "").partition("\n\nExample")
        paragraphs = [" ".join(paragraph.split()) for paragraph in text.split("\n\n")]
        usage = " ".join(["Usage:", ctx.command_path, *self.collect_usage_pieces(ctx)])
        answer.print("\n\n".join([usage, *paragraphs]) + heading + examples.replace("\n\n", "\n"), highlight=False)
        table = Table(box=None, pad_edge=False, show_header=False)
        parameters: list[Any] = self.params
        for one in parameters:
            if not one.hidden and one.rich_help_panel in (None, Panel.USUAL):
                table.add_row(Text(f"  {_spelled(one)}", "bold cyan"), f"{one.help}{_default(one)}")
        answer.print(f"\n{Panel.USUAL}:", table)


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


_HELP_ALL = inspect.Parameter(
    "help_all",
    inspect.Parameter.KEYWORD_ONLY,
    default=False,
    annotation=Annotated[
        bool, typer.Option("--help-all", callback=_show_all, is_eager=True, help="Show all options and exit.")
    ],
)


def flatten_options(command: Callable[..., None]) -> Callable[..., None]:
    """Replace a command's parameter of `Choices` by one option for each setting, and a dataclass by its fields.

    A parameter of the command with a setting's name takes the place of that option.
    """
    signature = inspect.signature(command)
    groups: dict[str, Any] = {
        name: each.annotation for name, each in signature.parameters.items() if is_dataclass(each.annotation)
    }
    parameters = [
        one
        for name, each in signature.parameters.items()
        for one in (inspect.signature(groups[name]).parameters.values() if name in groups else (each,))
    ]
    chosen = next((one for one in parameters if Choices in (one.annotation, *get_args(one.annotation))), None)
    only: Only | None = chosen and next(iter(get_args(chosen.annotation)[1:]), None)  # type: ignore[assignment]
    settings = [] if chosen is None else list(_options({one.name for one in parameters}, only))

    @wraps(command)
    def flattened(**given: Any) -> None:  # noqa: ANN401
        given.pop(_HELP_ALL.name, None)
        for name, group in groups.items():
            given[name] = group(**{field.name: given.pop(field.name) for field in fields(group)})
        if chosen is not None:
            given[chosen.name] = choose(**{one.name: _value(one.name, given.pop(one.name)) for one in settings})
            if only is not None:
                only.require(given[chosen.name])
        command(**given)

    flat = [one for each in parameters for one in (settings if each is chosen else (each,))]
    flat += [_HELP_ALL] * (len(flat) > OPTIONS_IN_ONE_PANEL)
    keywords = [one.replace(kind=inspect.Parameter.KEYWORD_ONLY) for one in flat]
    flattened.__signature__ = signature.replace(parameters=keywords)  # type: ignore[attr-defined]
    return flattened


def _options(taken: set[str], only: Only | None) -> Iterator[inspect.Parameter]:
    for name, entry in OPTIONS.items():
        if name not in taken:
            annotation = _annotation(entry, hidden=only is not None and not only.honours(entry.setting))
            yield inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=entry.open, annotation=annotation)


def _annotation(entry: Entry, *, hidden: bool) -> Any:  # noqa: ANN401
    setting = entry.setting
    kind = str if setting.parse else _plain_type(entry.field.annotation)
    option = typer.Option(help=setting.help, metavar=setting.metavar, hidden=hidden, show_default=kind is not bool)
    return Annotated[kind if entry.open is not None else kind | None, option]


def _plain_type(annotation: Any) -> type:  # noqa: ANN401
    """The type without its limits and choices, which the genesis checks with a remedy."""
    if annotation in (bool, int, float, str, Path):
        return annotation  # type: ignore[no-any-return]
    first = get_args(annotation)[0]
    return type(first) if get_origin(annotation) is Literal else _plain_type(first)


def _value(name: str, typed: object) -> object:
    parse = OPTIONS[name].setting.parse
    return parse(typed) if parse is not None and isinstance(typed, str) else typed
