"""Checks JSON against its type in `p2pnode.outputs`."""

import json
from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Literal, Union, get_args, get_origin, get_type_hints, is_typeddict

from p2pnode.system.json_text import dump_json


def mismatches(value, kind):
    """Each missing key, extra key and value of another type that the value has once it is written as JSON."""
    return list(_mismatches(json.loads(dump_json(value)), kind, getattr(kind, "__name__", "")))


def _mismatches(value, kind, path):
    origin, inner = get_origin(kind), get_args(kind)
    if origin in (Union, UnionType):
        found = [list(_mismatches(value, one, path)) for one in inner]
        yield from found[0] if all(found) else ()
    elif is_typeddict(kind) and isinstance(value, dict):
        hints = get_type_hints(kind)
        yield from (f"{path}.{key} is missing" for key in sorted(kind.__required_keys__ - value.keys()))
        for key, one in value.items():
            if key in hints:
                yield from _mismatches(one, hints[key], f"{path}.{key}")
            else:
                yield f"{path}.{key} is extra"
    elif origin in (dict, Mapping) and isinstance(value, dict):
        for key, one in value.items():
            yield from _mismatches(one, inner[1], f"{path}.{key}")
    elif origin in (list, Sequence, tuple) and isinstance(value, list):
        kinds = inner if origin is tuple and ... not in inner else inner[:1] * len(value)
        if len(kinds) != len(value):
            yield f"{path} has {len(value)} items"
        for index, (one, hint) in enumerate(zip(value, kinds, strict=False)):
            yield from _mismatches(one, hint, f"{path}[{index}]")
    elif not (value in inner if origin is Literal else _is_a(value, kind)):
        yield f"{path} is {value!r}"


def _is_a(value, kind):
    return kind in (object, type(value)) or (kind is float and type(value) is int)
