"""What each version of the genesis holds, so that a network keeps its hash in every release.

To add a setting, give it a default that means "as before", and leave this file alone. The hash omits a setting at its
default, so that default must never change. A genesis of version 1 neither shows nor accepts the setting.
"""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from pydantic import BaseModel, ConfigDict, SerializerFunctionWrapHandler, model_serializer

from p2pnode.config.settings import Settings
from p2pnode.legacy.formats import Format

GENESIS = Format("genesis", 2)

Keys = Mapping[str, set[str]]
"""Table → keys; "" is the top level."""

ALWAYS_HASHED: Keys = {
    "": {"version", "seed", "f", "recipe", "training", "members"},
    "recipe": {"name", "broadcast", "rule", "sub_rounds"},
    "training": {"task", "alpha", "steps", "local_batch", "momentum", "lr", "lr_decay_every"},
    "model": {"parameters", "layout", "start"},
    "previous": {"network", "steps", "first"},
    "members": {"name", "public_key", "certificate", "address"},
}

FIRST_TRAINING = ALWAYS_HASHED["training"] | {"clip", "model"}
"""The keys of `training` that the first release wrote. Only they show that its `lr` is the step size."""

VERSION_1: Keys = {
    **ALWAYS_HASHED,
    "": ALWAYS_HASHED[""] | {"vectors", "expel", "deal", "previous"},
    "recipe": ALWAYS_HASHED["recipe"]
    | {"gather", "redundancy", "local_steps", "placement", "wire", "staleness", "slices", "circle"},
    "training": FIRST_TRAINING | {"clip_samples", "privacy", "delta", "average_samples", "proximal"},
}

FIRST_RELEASE: Keys = {**VERSION_1, "training": FIRST_TRAINING}

_ALWAYS_WRITTEN = set().union(
    *VERSION_1.values(), {"certify", "patience", "patience_max", "codec", "outer_lr", "outer_momentum", "data"}
)
"""The keys of the first release with version 2."""

SHORT_TEXTS = ConfigDict(str_max_length=2000)
"""A peer may have written the genesis, and some checks of a text take more than linear time."""


class Growing(Settings):
    """A table of a genesis. It writes a later setting only if it is in use, since earlier releases refuse the key."""

    model_config = SHORT_TEXTS

    @model_serializer(mode="wrap")
    def _write(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return self._stated(write(self))

    def _stated(self, dumped: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in dumped.items() if key in _ALWAYS_WRITTEN or not _is_default(self, key)}


def without_defaults(table: BaseModel, dumped: dict[str, Any], kept: Keys, name: str = "") -> dict[str, Any]:
    """The dump of a table without the settings that have their default, except those in `kept`."""
    left = {}
    for key, value in dumped.items():
        if key not in kept[name] and _is_default(table, key):
            continue
        inner = getattr(table, key)
        if key in kept and isinstance(inner, BaseModel):
            left[key] = without_defaults(inner, value, kept, key)
        elif key in kept and isinstance(inner, tuple):
            left[key] = type(value)(
                without_defaults(one, dump, kept, key) for one, dump in zip(inner, value, strict=True)
            )
        else:
            left[key] = value
    return left


def later_settings(table: BaseModel, name: str = "") -> Iterator[str]:
    """The settings in use that version 1 lacks."""
    for key, value in table:
        if key not in VERSION_1[name]:
            if not _is_default(table, key):
                yield key
        elif key in VERSION_1 and value is not None:
            for inner in value if isinstance(value, tuple) else (value,):
                yield from later_settings(inner, key)


def _is_default(table: BaseModel, key: str) -> bool:
    return bool(getattr(table, key) == _default(type(table), key))


@cache
def _default(kind: type[BaseModel], key: str) -> object:
    return kind.model_fields[key].get_default(call_default_factory=True)
