"""Reads, writes and hashes each version of the genesis, so that a network keeps its hash in every release.

To add a setting, give it a default that means "as before", and leave this file alone. The hash omits a setting at its
default, so that default must never change. A genesis of version 1 neither shows nor accepts the setting.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any

import blake3
from pydantic import BaseModel

from p2pnode.legacy.formats import Format

GENESIS = Format("genesis", 2)

_DOMAIN = b"p2pnode/genesis/v1\0"

_Keys = Mapping[str, set[str]]
"""Table → keys; "" is the top level."""

_ALWAYS_HASHED: _Keys = {
    "": {"version", "seed", "f", "recipe", "training", "members"},
    "recipe": {"name", "broadcast", "rule", "sub_rounds"},
    "training": {"task", "alpha", "steps", "local_batch", "momentum", "lr", "lr_decay_every"},
    "model": {"parameters", "layout", "start"},
    "previous": {"network", "steps", "first"},
    "members": {"name", "public_key", "certificate", "address"},
}

FIRST_TRAINING = _ALWAYS_HASHED["training"] | {"clip", "model"}
"""The keys of `training` that the first release wrote. Only they show that its `lr` is the step size γ."""

_VERSION_1: _Keys = {
    **_ALWAYS_HASHED,
    "": _ALWAYS_HASHED[""] | {"vectors", "expel", "deal", "previous"},
    "recipe": _ALWAYS_HASHED["recipe"]
    | {"gather", "redundancy", "local_steps", "placement", "wire", "staleness", "slices", "circle"},
    "training": FIRST_TRAINING | {"clip_samples", "privacy", "delta", "average_samples", "proximal"},
}

_ALWAYS_WRITTEN = set().union(
    *_VERSION_1.values(), {"certify", "patience", "patience_max", "codec", "outer_lr", "outer_momentum", "data"}
)
"""The keys of the first release with version 2."""


def read(values: object, parse: Callable[[object], Any]) -> tuple[Any, bool]:
    """Returns the parsed genesis, and whether the first release has written it.

    A genesis that states no version has the lowest one that holds its settings.
    """
    genesis = parse(values)
    if genesis.version > 1 or not isinstance(values, dict):
        return genesis, False
    if later := next(_later_settings(genesis), None):
        if "version" in values:
            raise ValueError(f"{later} needs version 2")
        return parse(values | {"version": 2}), False
    training = values["training"]
    return genesis, "version" in values and isinstance(training, dict) and training.keys() == FIRST_TRAINING


def stated(table: BaseModel, dumped: dict[str, Any]) -> dict[str, Any]:
    """Returns the dump of one table without the later settings that are not in use."""
    return {key: value for key, value in dumped.items() if key in _ALWAYS_WRITTEN or not _is_default(table, key)}


def as_written(genesis: Any, dumped: dict[str, Any], *, first_release: bool) -> dict[str, Any]:  # noqa: ANN401
    """Returns the dump of a genesis with the keys of the release that made it."""
    if genesis.version > 1:
        return dumped
    keys = {**_VERSION_1, "training": FIRST_TRAINING} if first_release else _VERSION_1
    return _without_defaults(genesis, dumped, keys)


def network_hash(genesis: BaseModel) -> bytes:
    """Returns the 32 bytes that identify a network. They leave out addresses and relays, so that a member can move."""
    agreed = genesis.model_dump(mode="json", exclude={"members": {"__all__": {"address", "relays"}}})
    agreed = _without_defaults(genesis, agreed, _ALWAYS_HASHED)
    canonical = json.dumps(agreed, sort_keys=True, separators=(",", ":"), ensure_ascii=True)
    return blake3.blake3(_DOMAIN + canonical.encode()).digest()


def _without_defaults(table: BaseModel, dumped: dict[str, Any], kept: _Keys, name: str = "") -> dict[str, Any]:
    """The dump of a table without the settings that have their default, except those in `kept`."""
    left = {}
    for key, value in dumped.items():
        if key not in kept[name] and _is_default(table, key):
            continue
        inner = getattr(table, key)
        if key in kept and isinstance(inner, BaseModel):
            left[key] = _without_defaults(inner, value, kept, key)
        elif key in kept and isinstance(inner, tuple):
            left[key] = type(value)(
                _without_defaults(one, dump, kept, key) for one, dump in zip(inner, value, strict=True)
            )
        else:
            left[key] = value
    return left


def _later_settings(table: BaseModel, name: str = "") -> Iterator[str]:
    """The settings in use that version 1 lacks."""
    for key, value in table:
        if key not in _VERSION_1[name]:
            if not _is_default(table, key):
                yield key
        elif key in _VERSION_1 and value is not None:
            for inner in value if isinstance(value, tuple) else (value,):
                yield from _later_settings(inner, key)


def _is_default(table: BaseModel, key: str) -> bool:
    return bool(getattr(table, key) == _default(type(table), key))


@cache
def _default(kind: type[BaseModel], key: str) -> object:
    return kind.model_fields[key].get_default(call_default_factory=True)
