"""Checked settings: a table of a file or command line becomes a frozen model, or an error with cause and remedy.

An error prints the description of its field as the remedy, or else what is documented of the field.
The modules of this package declare the settings of a genesis; `table` is the place to begin.
"""

import inspect
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Annotated, Any, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, field_validator
from pydantic_core import ErrorDetails

from p2pnode.config.settings.mistakes import (
    MISTAKES_MAX,
    InvalidSettings,
    Mistake,
    choices_of,
    key_of,
    keys_of,
    reason_of,
    table_in,
)
from p2pnode.config.settings.toml_file import read_settings
from p2pnode.errors import ConfigError, with_remedy
from p2pnode.legacy.formats import SETTINGS
from p2pnode.system.user_text import one_line

_PORT_MAX = 2**16 - 1

_SHOWN_MAX = 80
"""Characters of a key or value in an error."""


def _is_valid(address: str) -> str:
    """Check what the pattern cannot. A peer may have written the address, and terminals show it."""
    host, port = split_address(address)
    if not address.isprintable():
        raise ValueError("it has a character that cannot be shown")
    host.encode("idna")  # raises where Python could not look up the name
    if port > _PORT_MAX:
        raise ValueError(f"a port is at most {_PORT_MAX}")
    if address.startswith("["):
        IPv6Address(host)
    return address


Address = Annotated[
    str,
    Field(pattern=r"^([^:\s\[\]]+|\[[^\s\[\]]+\]):[0-9]{1,5}$", description="write it as host:port, or [IPv6]:port"),
    AfterValidator(_is_valid),
]


@dataclass(frozen=True)
class Described:
    """Annotates a field with its meaning, in whole sentences."""

    help: str


@dataclass(frozen=True)
class Harmless:
    """Annotates a field of a genesis that the consent need not show, with the reason."""

    reason: str


class Settings(BaseModel):
    """A table of settings. It rejects unknown keys, and converts no types."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False)

    @field_validator("*")
    @classmethod
    def _can_be_written(cls, value: object) -> object:
        if isinstance(value, str):
            value.encode()  # fails for half a surrogate pair, which no file or hash can take
        return value


Table = TypeVar("Table", bound=Settings)


def check(table: type[Table], values: Mapping[str, Any], source: str | Path, remedy: str | None = None) -> Table:
    """The values as a `table`.

    Args:
        remedy: for a file that people should not edit. By default, each mistake gets the remedy of its key.

    Raises:
        ConfigError: with source, key, value, reason and remedy of the first mistakes, one a line. Its `text` is
            the cause of the first mistake. The other mistakes follow the first remedy in its `remedy`.
    """
    try:
        return table.model_validate(dict(values))
    except ValidationError as error:
        details = error.errors(include_url=False)
        around = {detail["loc"][:depth] for detail in details for depth in range(len(detail["loc"]))}
        # A list whose items are wrong is not also too short.
        details = [one for one in details if one["type"] != "too_short" or one["loc"] not in around]
        mistakes = tuple(_explain(table, detail, values, remedy) for detail in details[:MISTAKES_MAX])
        (text, first_remedy), *others = ((one_line(f"{source}: {one.text}"), one.remedy) for one in mistakes)
        lines = [first_remedy, *(with_remedy(*mistake) for mistake in others)]
        if more := len(details) - len(mistakes):
            lines.append(f"and {more:,} more")
        invalid = InvalidSettings(text, remedy="\n".join(lines))
        invalid.mistakes, invalid.more = mistakes, more
        raise invalid from error


def load(
    table: type[Table],
    path: Path,
    remedy: str,
    named: str | None = None,
    checked: Callable[[Table], Table] = lambda loaded: loaded,
) -> Table:
    """The values of a TOML file as a `table`.

    Args:
        remedy: for an error if the file cannot be read.
        named: the file's name in that error; None for its path.
        checked: makes further checks, whose errors then quote their line, too.

    Raises:
        ConfigError: if the file cannot be read, or as `check`.
    """

    def build(values: dict[str, Any]) -> Table:
        content = values if "version" in table.model_fields else SETTINGS.content(values, path)
        return checked(check(table, content, path))

    try:
        return read_settings(path, remedy, build, keys_of(table))
    except ConfigError as error:
        if named is None or not isinstance(error.__cause__, OSError):
            raise
        raise error.reworded(f"{named}: {error.__cause__.strerror}") from error


def _explain(table: type[Settings], detail: ErrorDetails, values: Mapping[str, Any], remedy: str | None) -> Mistake:
    key, reason = key_of(detail, values), reason_of(detail)
    where = ".".join(str(part)[:_SHOWN_MAX] for part in key)
    if key and detail["type"] != "missing":
        shown = _shown(detail["input"])
        where += " = " + (shown.strip("'") if detail["type"] == "string_type" else shown)  # It lacks just the quotes.
    text = f"{where}: {reason}" if key else reason
    return Mistake(key, text, reason, one_line(remedy or _remedy(table, detail)), choices_of(detail, table))


def _shown(value: object) -> str:
    try:
        return repr(str(value)[:_SHOWN_MAX])
    except (ValueError, RecursionError):
        return f"a {type(value).__name__} too large to show"


def _remedy(table: type[Settings], detail: ErrorDetails) -> str:
    if detail["type"] == "extra_forbidden":
        return "remove it, or mend its spelling"
    remedy, verb = "correct the value", "add" if detail["type"] == "missing" else "correct"
    model: Any = table
    for part in detail["loc"]:
        fields = getattr(model, "model_fields", {})
        if part in fields:
            meaning = documented(model).get(str(part))
            remedy = fields[part].description or (f"{verb} it ({meaning})" if meaning else f"{verb} the value")
            model = table_in(fields[part].annotation)
    return remedy


def documented(table: type[Settings]) -> dict[str, str]:
    """Key → meaning, from the field's annotation or the "Args" of the class's docstring."""
    _, _, arguments = inspect.cleandoc(table.__doc__ or "").partition("Args:\n")
    found = re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", arguments, re.MULTILINE)
    for name, field in table.model_fields.items():
        found += [(name, one.help) for one in field.metadata if isinstance(one, Described)]
    found.sort(key=lambda pair: [*table.model_fields, pair[0]].index(pair[0]))
    return {name: " ".join(text.split()).removesuffix(".") for name, text in found}


def harmless(table: type[Settings], key: str) -> bool:
    return any(isinstance(one, Harmless) for one in table.model_fields[key].metadata)


def require_known(what: str, name: str, table: Collection[str]) -> str:
    """The name, if it is in the table.

    Raises:
        ConfigError: with the nearest known name, and all of them.
    """
    if name in table:
        return name
    near = get_close_matches(name, table, n=1)
    hint = f"did you mean {near[0]!r}? " if near else ""
    raise ConfigError(
        f"{what} = {name!r}: no such {what}",
        remedy=f"{hint}choose one of {', '.join(table)}",
        code="settings.unknown-name",
    )


def split_address(address: str) -> tuple[str, int]:
    """(host, port) of a checked address; an IPv6 address loses its brackets."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def is_loopback(address: str) -> bool:
    """Whether a checked address can only be reached from its own machine."""
    host = split_address(address)[0].lower().removesuffix(".")
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
