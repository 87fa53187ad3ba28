"""Puts what pydantic finds wrong with a table of settings into plain words."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, get_args

from pydantic import BaseModel
from pydantic_core import ErrorDetails

from p2pnode.errors import ConfigError
from p2pnode.system.user_files import Key

MISTAKES_MAX = 10
"""An error lists at most this many mistakes."""

_REASON_MAX = 500
"""A reason has at most this many characters, because libraries repeat the value in theirs."""

UNKNOWN, MISSING = "there is no such setting", "it is missing"

_REASONS = {
    "extra_forbidden": UNKNOWN,
    "missing": MISSING,
    "string_type": "it must be text in quotes",
    "int_type": "it must be a whole number",
    "float_type": "it must be a number",
    "finite_number": "it must be a finite number",
    "bool_type": "it must be true or false",
    "list_type": "it must be a list in square brackets",
    "tuple_type": "it must be a list in square brackets",
    "dict_type": "it must be a table of keys and values",
    "model_type": "it must be a table of keys and values",
    "literal_error": "it must be {expected}",
    "greater_than": "it must be greater than {gt}",
    "greater_than_equal": "it must be at least {ge}",
    "less_than": "it must be less than {lt}",
    "less_than_equal": "it must be at most {le}",
    "multiple_of": "it must be a multiple of {multiple_of}",
    "too_short": "it must have {min_length} or more items",
    "too_long": "it must have at most {max_length} items",
    "string_too_short": "it must have {min_length} or more characters",
    "string_too_long": "it must have at most {max_length} characters",
    "string_pattern_mismatch": "it has the wrong form",
    "value_error": "{error}",
    "assertion_error": "{error}",
}


@dataclass(frozen=True)
class Mistake:
    """A Mistake is one wrong key or value.

    Args:
        text: the cause with the key and the value, for a message that quotes no line.
        reason: the cause alone.
        choices: the keys that could stand in place of an unknown one, or the words that could be the value.
    """

    key: Key
    text: str
    reason: str
    remedy: str
    choices: tuple[str, ...] = ()


class InvalidSettings(ConfigError):
    """A table of settings has wrong keys or values. `mistakes` has the first ones, and `more` counts the others."""

    code = "settings.invalid"
    mistakes: tuple[Mistake, ...] = ()
    more = 0


class Rejected(Exception):
    """Carries an error to `read_settings`, together with the tables of the file in which its keys may stand."""

    def __init__(self, error: ConfigError, tables: tuple[Key, ...]) -> None:
        self.error, self.tables = error, tables


@contextmanager
def within(*tables: Key) -> Iterator[None]:
    """Tells `read_settings` that the block checks values of these tables. The first table that has a key counts."""
    try:
        yield
    except ConfigError as error:
        raise Rejected(error, tables) from error


def reason_of(detail: ErrorDetails) -> str:
    limits = {name: f"{one:.15g}" if isinstance(one, float) else one for name, one in detail.get("ctx", {}).items()}
    reason = _REASONS.get(detail["type"], "this setting cannot have such a value").format(**limits)
    return reason[:1].lower() + reason[1:_REASON_MAX]


def key_of(detail: ErrorDetails, values: Mapping[str, Any]) -> Key:
    """Returns the way to the wrong value, without the names that pydantic adds for the branches of a union."""
    key: Key = ()
    value: Any = values
    for part in detail["loc"]:
        if isinstance(value, Mapping) and (part in value or str(part).isidentifier()):
            key, value = (*key, part), value.get(part)
        elif isinstance(value, list | tuple) and isinstance(part, int):
            key, value = (*key, part), value[part] if part < len(value) else None
    return key


def choices_of(detail: ErrorDetails, table: type[BaseModel]) -> tuple[str, ...]:
    """Returns `Mistake.choices`."""
    if detail["type"] != "extra_forbidden":
        return tuple(re.findall(r"'([^']*)'", detail.get("ctx", {}).get("expected", "")))
    above = tuple(part for part in detail["loc"][:-1] if isinstance(part, str))
    return tuple(".".join(key[len(above) :]) for key in keys_of(table) if key[:-1][: len(above)] == above)


def keys_of(table: type[BaseModel]) -> list[tuple[str, ...]]:
    """Returns the keys of a table and of all tables in it."""
    keys: list[tuple[str, ...]] = [(name,) for name in table.model_fields]
    for name, field in table.model_fields.items():
        if inner := table_in(field.annotation):
            keys += [(name, *key) for key in keys_of(inner)]
    return keys


def table_in(annotation: object) -> type[BaseModel] | None:
    """Returns the model inside `X`, `X | None` or `tuple[X, ...]`."""
    candidates = (annotation, *get_args(annotation))
    return next((one for one in candidates if isinstance(one, type) and issubclass(one, BaseModel)), None)
