"""Checked settings: a table of a file or command line becomes a frozen model, or an error with cause and remedy.

An error prints the description of its field as the remedy, or else what is documented of the field.
The modules of this package declare the settings of a genesis; `table` is the place to begin.
"""

import inspect
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Annotated, Any, get_args

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, field_validator
from pydantic_core import ErrorDetails

from p2pnode.config.settings.mistakes import cause_of
from p2pnode.errors import ConfigError, with_remedy
from p2pnode.legacy.formats import SETTINGS
from p2pnode.system.user_files import read_toml
from p2pnode.system.user_text import one_line

_PORT_MAX = 2**16 - 1

_MISTAKES_MAX = 10
"""An error lists at most this many mistakes."""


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


def check[Table: Settings](
    table: type[Table],
    values: Mapping[str, Any],
    source: str | Path,
    remedy: str | None = None,
    *,
    show_values: bool = True,
) -> Table:
    """The values as a `table`.

    Args:
        remedy: for a file that people should not edit. By default, each mistake gets the remedy of its key.
        show_values: whether an error repeats the wrong values.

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
        (text, first_remedy), *others = (
            (
                one_line(f"{source}: {cause_of(one, values, show_value=show_values)}"),
                one_line(remedy or _remedy(table, one)),
            )
            for one in details[:_MISTAKES_MAX]
        )
        lines = [first_remedy, *(with_remedy(*mistake) for mistake in others)]
        if len(details) > _MISTAKES_MAX:
            lines.append(f"and {len(details) - _MISTAKES_MAX:,} more")
        # A traceback of pydantic's error would show all wrong values.
        raise ConfigError(text, remedy="\n".join(lines), code="settings.invalid") from None


def load[Table: Settings](table: type[Table], path: Path, remedy: str) -> Table:
    """Returns the values of a TOML file as a `table`. An error omits the values, since people paste it into reports.

    Raises:
        ConfigError: as `check`, or with this `remedy` if the file cannot be read.
    """
    values = read_toml(path, remedy)
    content = values if "version" in table.model_fields else SETTINGS.content(values, path)
    return check(table, content, path, show_values=False)


def _remedy(table: type[Settings], detail: ErrorDetails) -> str:
    remedy, verb = "correct the value", "add" if detail["type"] == "missing" else "correct"
    model: Any = table
    for part in detail["loc"]:
        fields = getattr(model, "model_fields", {})
        if part in fields:
            meaning = documented(model).get(str(part))
            remedy = fields[part].description or (f"{verb} it ({meaning})" if meaning else f"{verb} the value")
            model = table_in(fields[part].annotation)
    if detail["type"] != "extra_forbidden":
        return remedy
    key = str(detail["loc"][-1])
    if key in table.model_fields:
        return "move it to the top of the file, above the first table"
    near = get_close_matches(key.lower(), getattr(model, "model_fields", {}), n=1)
    return f"remove it, or write {near[0]}" if near else "remove it, or mend its spelling"


def table_in(annotation: object) -> type[BaseModel] | None:
    """Returns the model inside `X`, `X | None` or `tuple[X, ...]`."""
    candidates = (annotation, *get_args(annotation))
    return next((one for one in candidates if isinstance(one, type) and issubclass(one, BaseModel)), None)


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
