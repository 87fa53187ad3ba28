"""Names that earlier releases offered, and what they are now. No other code uses the former names.

`modules` serves former import paths, and `toplevel` the former package `protocols`.
"""

from collections.abc import Callable, Mapping
from functools import wraps
from operator import attrgetter
from pkgutil import resolve_name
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
    "Bound": {"per_liar": "factor", "spare": "offset"},
    "Inputs": {"per_liar": "factor", "spare": "offset"},
    "Result": {"mixed": "aggregated", "kept": "included"},
    "SigningRequest": {"place": "slot_key"},
}

EXPORTS = {
    "p2pnode.aggregation": {
        "mix": "p2pnode.aggregation:aggregate_with_info",
        "Mixture": "p2pnode.aggregation:AggregationResult",
    },
    "p2pnode.byzantine.vectors": {"Situation": "p2pnode.testbed.attacks.vector_attacks:AttackContext"},
    "p2pnode.cli.operate.node": {
        "LOG_FORMATS": "p2pnode.cli.operate.run:LOG_FORMATS",
        "run_home": "p2pnode.cli.operate.run:run_home",
    },
    "p2pnode.net.budget": {
        "KNOCKS_PER_S": "p2pnode.network.rate_limits:CONNECTIONS_PER_S",
        "KNOCKS_SAVED": "p2pnode.network.rate_limits:CONNECTION_BURST",
        "KNOCKS_SAVED_PER_MEMBER": "p2pnode.network.rate_limits:CONNECTION_BURST_PER_MEMBER",
    },
    "p2pnode.node": {
        "DEFERRED_MAX": "p2pnode.protocols.steps.deferred:DEFERRED_MAX",
        "RETAINED_STEPS_MAX": "p2pnode.config.recipe:RETAINED_STEPS_MAX",
        "RETAINED_STEPS_MIN": "p2pnode.config.recipe:RETAINED_STEPS_MIN",
    },
    "p2pnode.node.steps.meeting": {
        "next_step_with_circle": "p2pnode.protocols.steps.circles:next_step_with_circle",
        "whole_steps": "p2pnode.protocols.steps.catching_up:whole_steps",
    },
    "p2pnode.training.optimisers": {"OwnOptimiser": "p2pnode.training.optimizers.own_optimiser:OwnOptimiser"},
    "p2pnode.training.preconditioning": {"trainer_class": "p2pnode.training.trainer_class:trainer_class"},
}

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
    "told": "message",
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
    setattr(cls, method, former_keywords(getattr(cls, method), cls.__name__))
    for former, present in names.items():
        setattr(cls, former, property(attrgetter(present)))
    return cls


def former_keywords(function: Callable[..., object], of: str) -> Callable[..., object]:
    """The function, which also takes the former names in `FIELDS[of]`."""

    @wraps(function)
    def call_by_any_name(*arguments: object, **keywords: object) -> object:
        return function(*arguments, **_renamed(keywords, FIELDS[of]))

    return call_by_any_name


def former_exports(module: str) -> Callable[[str], object]:
    """The `__getattr__` of a module in `EXPORTS`."""

    def find(name: str) -> object:
        if name not in EXPORTS[module]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return resolve_name(EXPORTS[module][name])

    return find


def with_former_keys(status: Mapping[str, object]) -> dict[str, object]:
    """A status, result, row of `top` or check of `doctor` that also has the keys which older scripts read."""
    both = dict(status)
    for key in ("waiting", "waiting_for", "missing", "late"):
        if isinstance(inner := status.get(key), dict):
            both[key] = with_former_keys(inner)
        elif isinstance(inner, list):
            both[key] = [with_former_keys(one) if isinstance(one, dict) else one for one in inner]
    return both | {former: both[key] for former, key in _STATUS.items() if key in both}


def with_former_plan_keys(plan: Mapping[str, Any]) -> dict[str, Any]:
    """The same for a forecast. It counts no time for the journal, which a node writes ahead of its steps."""
    return {**plan, "share": {"journal": 0.0, **plan["share"], "mixing": plan["share"]["aggregating"]}}


def with_former_history_keys(history: Mapping[str, object]) -> dict[str, object]:
    """A history, or one of its steps, that also has the key which older scripts read."""
    both = dict(history)
    if isinstance(exchanges := both.get("exchanges"), list):
        both["exchanges"] = [one and {**one, "left_out": one["excluded"]} for one in exchanges]
    if isinstance(steps := both.get("steps"), list):
        both["steps"] = [with_former_history_keys(step) for step in steps]
    return both


def upgrade_history(history: dict[str, Any]) -> dict[str, Any]:
    """Give the content of a `history.json` its present keys, in place."""
    for part in (history, *history["steps"]):
        if "seconds" in part:
            part["seconds"] = _renamed(part["seconds"], PHASES)
        if "exchanges" in part:
            part["exchanges"] = [one and {"excluded": one.get("left_out"), **one} for one in part["exchanges"]]
    return history


def _renamed(values: Mapping[str, object], names: Mapping[str, str]) -> dict[str, object]:
    for former, present in names.items():
        if former in values and present in values:
            raise ValueError(f"{former} is the former name of {present}; keep only one")
    return {names.get(key, key): value for key, value in values.items()}
