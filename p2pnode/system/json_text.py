"""Writes JSON that every reader accepts. Python's `json` writes NaN and Infinity, which are not JSON."""

import json
import math
from typing import Any


def finite(value: Any) -> Any:  # noqa: ANN401  any JSON value
    """The value, with None for each NaN or infinity in it."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return {key: finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [finite(inner) for inner in value]
    return value


def dump_json(value: Any, **options: Any) -> str:  # noqa: ANN401  as `json.dumps`
    """`json.dumps`, with null for each NaN or infinity. Use it for all JSON that others read."""
    try:
        return json.dumps(value, allow_nan=False, **options)
    except ValueError:
        return json.dumps(finite(value), allow_nan=False, **options)
