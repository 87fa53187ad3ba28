"""Makes the flags of a command from the table of settings, and from dataclasses."""

import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, is_dataclass
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

import typer

from p2pnode.cli.command import HELP_ALL, OPTIONS_IN_ONE_PANEL
from p2pnode.config.settings.declaration import Choices, Setting
from p2pnode.config.settings.table import OPTIONS, Entry, choose
from p2pnode.findings import Finding, unless_bad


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


@dataclass(frozen=True)
class Repeated:
    """Annotates a text that typer collects as a list, so that `--ignore a --ignore b` means `--ignore a,b`."""

    join: Callable[[list[str]], str] = lambda values: ",".join(filter(None, values))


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
    flat = [one for each in parameters for one in (settings if each is chosen else (each,))]
    lists = {one.name: (one, how) for one in flat for how in get_args(one.annotation) if isinstance(how, Repeated)}

    @wraps(command)
    def flattened(**given: Any) -> None:  # noqa: ANN401
        given.pop(HELP_ALL.name, None)
        for name, (one, how) in lists.items():
            given[name] = how.join(given[name]) if given[name] else one.default
        for name, group in groups.items():
            given[name] = group(**{field.name: given.pop(field.name) for field in fields(group)})
        if chosen is not None:
            given[chosen.name] = choose(**{one.name: _value(one.name, given.pop(one.name)) for one in settings})
            if only is not None:
                only.require(given[chosen.name])
        command(**given)

    flat = [_as_list(one) if one.name in lists else one for one in flat]
    flat += [HELP_ALL] * (len(flat) > OPTIONS_IN_ONE_PANEL)
    keywords = [one.replace(kind=inspect.Parameter.KEYWORD_ONLY) for one in flat]
    flattened.__signature__ = signature.replace(parameters=keywords)  # type: ignore[attr-defined]
    flattened.__annotations__ = {one.name: one.annotation for one in keywords}  # typer prefers these
    return flattened


def _as_list(text: inspect.Parameter) -> inspect.Parameter:
    return text.replace(annotation=Annotated[list[str] | None, get_args(text.annotation)[1]], default=None)


def _options(taken: set[str], only: Only | None) -> Iterator[inspect.Parameter]:
    for name, entry in OPTIONS.items():
        if name not in taken:
            annotation = _annotation(entry, hidden=only is not None and not only.honours(entry.setting))
            yield inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=entry.open, annotation=annotation)


def _annotation(entry: Entry, *, hidden: bool) -> Any:  # noqa: ANN401
    setting = entry.setting
    kind = str if setting.parse else _plain_type(entry.field.annotation)
    option = typer.Option(help=setting.help, metavar=setting.metavar, hidden=hidden, show_default=kind is not bool)
    annotation = Annotated[kind if entry.open is not None else kind | None, option]  # type: ignore[valid-type]
    return Annotated[annotation, Repeated()] if setting.is_list else annotation


def _plain_type(annotation: Any) -> type:  # noqa: ANN401
    """The type without its limits and choices, which the genesis checks with a remedy."""
    if annotation in (bool, int, float, str, Path):
        return annotation  # type: ignore[no-any-return]
    first = get_args(annotation)[0]
    return type(first) if get_origin(annotation) is Literal else _plain_type(first)


def _value(name: str, typed: object) -> object:
    parse = OPTIONS[name].setting.parse
    return parse(typed) if parse is not None and isinstance(typed, str) else typed
