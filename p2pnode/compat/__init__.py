"""Names that earlier releases offered, and what they are now. No other code uses the former names.

Former import paths need files of their own: `toplevel` for `protocols`, and `p2pnode.byzantine`.
"""

from collections.abc import Callable, Mapping
from functools import wraps
from importlib import import_module
from operator import attrgetter
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)

SETTINGS = {
    "admin_names": "allowed_hosts",
    "pieces": "micro_batches",
    "observe": "monitoring_time_share",
    "linger_s": "shutdown_grace_s",
    "forgive_s": "score_half_life_s",
    "bulk_backlog_bytes_max": "vector_backlog_bytes_max",
}

FIELDS = {
    "AttackContext": {"liars": "byzantine"},
    "Inputs": {"per_liar": "factor", "spare": "offset"},
    "Result": {"mixed": "aggregated", "kept": "included"},
}

EXPORTS = {"p2pnode.aggregation": {"mix": "aggregate_with_info", "Mixture": "AggregationResult"}}

METRICS = {
    "p2pnode_peer_vectors_mixed": "p2pnode_peer_vectors_aggregated",
    "p2pnode_peer_vectors_kept": "p2pnode_peer_vectors_included",
    "p2pnode_standing_seconds": "p2pnode_current_phase_seconds",
}

PHASES = {"mix": "aggregation", "observe": "monitoring", "talk": "messages", "wire": "waiting"}

_STATUS = {
    **FIELDS["Result"],
    "waits_for": "waiting_for",
    "here": "received",
    "lacks": "missing_part",
    "said": "last_message",
}


def present_settings(values: object) -> object:
    """The table of a `node.toml`, by its present names.

    Raises:
        ValueError: if it has both names of a setting.
    """
    return _renamed(values, SETTINGS) if isinstance(values, dict) else values


def former_fields(cls: _Class) -> _Class:
    """Give a dataclass or named tuple its names in `FIELDS`, as attributes and as keywords."""
    names, method = FIELDS[cls.__name__], "__new__" if issubclass(cls, tuple) else "__init__"
    construct = getattr(cls, method)

    @wraps(construct)
    def construct_by_any_name(*arguments: object, **keywords: object) -> object:
        return construct(*arguments, **_renamed(keywords, names))

    setattr(cls, method, construct_by_any_name)
    for former, present in names.items():
        setattr(cls, former, property(attrgetter(present)))
    return cls


def former_exports(module: str) -> Callable[[str], object]:
    """The `__getattr__` of a module in `EXPORTS`."""

    def find(name: str) -> object:
        if name not in EXPORTS[module]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(import_module(module), EXPORTS[module][name])

    return find


def with_former_keys(status: Mapping[str, Any]) -> dict[str, Any]:
    """A status or result that also has the keys which older scripts read."""
    both = {**status, **{former: status[key] for former, key in _STATUS.items() if key in status}}
    for key in ("waiting", "missing", "late"):
        if isinstance(inner := status.get(key), dict):
            both[key] = with_former_keys(inner)
        elif isinstance(inner, list):
            both[key] = [with_former_keys(one) for one in inner]
    return both


def with_former_history_keys(history: Mapping[str, Any]) -> dict[str, Any]:
    """An answer of `/history`, or one of its steps, that also has the key which older scripts read."""
    both = dict(history)
    if "exchanges" in both:
        both["exchanges"] = [one and {**one, "left_out": one["excluded"]} for one in both["exchanges"]]
    if "steps" in both:
        both["steps"] = [with_former_history_keys(step) for step in both["steps"]]
    return both


def upgrade_history(history: dict[str, Any]) -> dict[str, Any]:
    """Give the content of a `history.json` its present keys, in place."""
    for part in (history, *history["steps"]):
        if "seconds" in part:
            part["seconds"] = _renamed(part["seconds"], PHASES)
        if "exchanges" in part:
            part["exchanges"] = [one and _renamed(one, {"left_out": "excluded"}) for one in part["exchanges"]]
    return history


def _renamed(values: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, Any]:
    for former, present in names.items():
        if former in values and present in values:
            raise ValueError(f"{former} is the former name of {present}; keep only one")
    return {names.get(key, key): value for key, value in values.items()}
