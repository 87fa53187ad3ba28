"""Writes JSON that every reader accepts. Python's `json` writes NaN and Infinity, which are not JSON."""

import json
import math
from typing import Any


def finite(value: Any) -> Any:  # noqa: ANN401  any JSON value
    """Returns a copy of a JSON value in which None replaces every NaN and infinity, also inside dicts and lists.

    Tuples become lists.
    """
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return {key: finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [finite(inner) for inner in value]
    return value


def dump_json(value: Any, **options: Any) -> str:  # noqa: ANN401  as `json.dumps`
    """Returns the value as JSON text like `json.dumps`, but writes null for every NaN and infinity.

    Use this function for all JSON that other programs read. It passes `options` on to `json.dumps`.
    """
    try:
        return json.dumps(value, allow_nan=False, **options)
    except ValueError:
        return json.dumps(finite(value), allow_nan=False, **options)
