"""Decides what an option means if the user gives it more than once. No typed value is dropped in silence.

| the option's declaration | what repeating it does |
| --- | --- |
| a `list[…]` type, or a text that is annotated with `CommaList` | all values count, in their order |
| annotated with `OnlyOne` | different values are refused |
| any other | the last value counts, and a note names the dropped ones |
"""

import copy
import inspect
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from p2pnode.config.relay_url import TOKEN
from p2pnode.findings import Finding, Refusal
from p2pnode.system.user_text import one_line

Value: TypeAlias = str | bool
"""The text that follows an option. A switch is True, and its `--no-…` form is False."""

_URL = re.compile(r"(?P<scheme>[a-z]+://)(?:[^/]*@)?(?P<host>[^/?#]*)(?P<rest>.*)", re.IGNORECASE | re.DOTALL)


@dataclass(frozen=True)
class CommaList:
    """Annotates an option whose text is a list with commas. `--ignore a --ignore b` then means `--ignore a,b`.

    Args:
        alone: words that take the place of a whole list, such as `all`. Beside one of them, the last value counts.
        key: of an item, such as the NAME of NAME=VALUE. The command uses only the last item of each key.
    """

    alone: tuple[str, ...] = ()
    key: Callable[[str], str] = str


@dataclass(frozen=True)
class OnlyOne:
    """Annotates an option of which a dropped value would do harm, so that a note is not enough."""

    cause: str
    remedy: str

    def refusal(self, typed: str) -> Refusal:
        """The refusal of these words, which name several values."""
        return Refusal(Finding("command.several-values", "bad", f"{typed}: {self.cause}", self.remedy))


@dataclass
class Repeats:
    """What follows from the repeated options of a command line.

    Attributes:
        lists: the whole text of each repeated `CommaList`, by the name of its parameter.
        notes: one for each option that loses a value.
    """

    lists: dict[str, str] = field(default_factory=dict)
    notes: list[Finding] = field(default_factory=list)


def resolve_repeats(command: Any, context: Any, words: Sequence[str]) -> Repeats:  # noqa: ANN401  typer's private classes
    """Apply the module's rules to the words of a command, which its parser has accepted.

    Raises:
        Refusal: if an option that is annotated with `OnlyOne` has different values.
    """
    repeats = Repeats()
    for option, values in _typed_values(command, context, words):
        declared = _declaration(command, option)
        if isinstance(declared, CommaList) and not any(word in values for word in declared.alone):
            if len(values) > 1:
                repeats.lists[option.name] = _joined(values)
            items_by_key: dict[str, list[Value]] = {}
            for item in map(str.strip, _joined(values).split(",")):
                items_by_key.setdefault(declared.key(item), []).append(item)
            for items in items_by_key.values():
                repeats.notes += _replacements(option, items)
        elif isinstance(declared, OnlyOne) and len(set(values)) > 1:
            raise declared.refusal(" ".join(_spelled(option, value) for value in dict.fromkeys(values)))
        else:
            repeats.notes += _replacements(option, values)
    return repeats


def _replacements(option: Any, values: Sequence[Value]) -> list[Finding]:  # noqa: ANN401
    """The note that the last of these values replaces the others, unless all are the same."""
    dropped = [_spelled(option, value) for value in dict.fromkeys(values) if value != values[-1]]
    text = f"{_spelled(option, values[-1])} replaces {' and '.join(dropped)}, as only the last one counts"
    return [Finding("command.repeated", "note", text, "give only one of them")] if dropped else []


def _declaration(command: Any, option: Any) -> CommaList | OnlyOne | None:  # noqa: ANN401
    """The annotation that says how this option of the command repeats, if it has one."""
    parameter = inspect.signature(command.callback).parameters.get(option.name)
    annotations = () if parameter is None else getattr(parameter.annotation, "__metadata__", ())
    return next((one for one in annotations if isinstance(one, CommaList | OnlyOne)), None)


def _typed_values(command: Any, context: Any, words: Sequence[str]) -> Iterator[tuple[Any, list[Value]]]:  # noqa: ANN401
    """Each typed option of which the parser keeps only the last value, with all its values.

    The command's own parser reads the words again, with copies of these options that collect their values. So both
    readings agree on aliases, on `--option=value`, and on values that look like options.
    """
    single = [one for one in command.params if one.param_type_name == "option" and not one.multiple]
    collecting = copy.copy(command)
    collecting.params = [copy.copy(one) for one in command.params]
    for one in collecting.params:
        one.multiple = one.param_type_name == "option"
    typed, _, _ = collecting.make_parser(context).parse_args(list(words))
    return ((option, typed[option.name]) for option in single if option.name in typed)


def _joined(values: Sequence[Value]) -> str:
    """One list of all values. A value that is typed again counts once, unless it is a number, such as a share."""
    kept: list[str] = []
    for value in map(str, values):
        if value.strip() and (value not in kept or _is_number(value)):
            kept.append(value)
    return ",".join(kept)


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def _spelled(option: Any, value: Value) -> str:  # noqa: ANN401
    """The option with this value, as a user types it."""
    if isinstance(value, bool):
        return str(option.opts[0] if value else option.secondary_opts[0])
    return f"{option.opts[0]} {one_line(shlex.quote(_without_secret(option, value)))}"


def _without_secret(option: Any, value: str) -> str:  # noqa: ANN401
    """A relay's URL ends with its secret. Any option may get such a URL by mistake, and one for URLs a part of it."""
    if url := _URL.search(value):
        return value[: url.start()] + url["scheme"] + url["host"] + ("/..." if url["rest"] else "")
    return re.sub(TOKEN, "...", value) if "URL" in (option.metavar or "") else value
