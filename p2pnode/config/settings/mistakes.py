"""Puts what pydantic finds wrong with a table of settings into plain words."""

from collections.abc import Mapping
from typing import Any

from pydantic_core import ErrorDetails

_SHOWN_MAX = 80
"""An error shows at most this many characters of a key or value."""

_REASON_MAX = 500
"""A reason has at most this many characters, because libraries repeat the value in theirs."""

_REASONS = {
    "extra_forbidden": "there is no such setting",
    "missing": "it is missing",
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


def cause_of(detail: ErrorDetails, values: Mapping[str, Any], *, show_value: bool) -> str:
    """Returns the key of one of pydantic's errors, and what is wrong with it.

    The value of an unknown key is never shown, because it may be a secret that was put into the wrong file.
    """
    limits = {name: f"{one:.15g}" if isinstance(one, float) else one for name, one in detail.get("ctx", {}).items()}
    reason = _REASONS.get(detail["type"], "this setting cannot have such a value").format(**limits)
    reason = reason[:1].lower() + reason[1:_REASON_MAX]
    key, entry = _locate(detail, values)
    if (key, detail["type"]) == ("version", "extra_forbidden"):  # The reader has removed any valid version.
        reason = "it must be the number of the file's format, without quotes"
    if not key:
        return reason
    if show_value and detail["type"] not in ("missing", "extra_forbidden"):
        shown = _shown(detail["input"])
        key += " = " + (shown.strip("'") if detail["type"] == "string_type" else shown)  # It lacks just the quotes.
    return f"{key}: {reason}{entry}"


def _locate(detail: ErrorDetails, values: Mapping[str, Any]) -> tuple[str, str]:
    """Returns the dotted key of the wrong value, and words that name its entry in a list of tables, such as a column.

    The key omits the names that pydantic adds for the branches of a union.
    """
    parts, entry = [], ""
    value: Any = values
    for part in detail["loc"]:
        if isinstance(value, Mapping) and (part in value or str(part).isidentifier()):
            value = value.get(part)
        elif isinstance(value, list | tuple) and isinstance(part, int):
            value = value[part] if part < len(value) else None
            if isinstance(value, Mapping) and "name" in value and detail["loc"][-1] != "name":
                entry = f" (in {_shown(value['name'])})"
        else:
            continue
        parts.append(str(part)[:_SHOWN_MAX])
    return ".".join(parts), entry


def _shown(value: object) -> str:
    try:
        return repr(str(value)[:_SHOWN_MAX])
    except ValueError, RecursionError:
        return f"a {type(value).__name__} too large to show"
