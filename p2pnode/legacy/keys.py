"""Translates the keys that earlier releases wrote into `node.toml`, `result.json` and `history.json`."""

from collections.abc import Mapping
from typing import Any

_SETTINGS = {
    "admin_names": "allowed_hosts",
    "pieces": "micro_batches",
    "observe": "monitoring_time_share",
    "linger_s": "shutdown_grace_s",
    "forgive_s": "score_half_life_s",
    "bulk_backlog_bytes_max": "vector_backlog_bytes_max",
}
_RESULT = {"mixed": "aggregated", "kept": "included"}
_PHASES = {"mix": "aggregation", "observe": "monitoring", "talk": "messages", "wire": "waiting"}
_EXCHANGE = {"left_out": "excluded"}


def present_settings(values: object) -> object:
    """Returns the table of a `node.toml` with today's keys, and any other value unchanged.

    Raises:
        ValueError: if the table has both names of a setting.
    """
    if not isinstance(values, dict):
        return values
    for former, present in _SETTINGS.items():
        if former in values and present in values:
            raise ValueError(f"{former} is the former name of {present}; keep only one")
    return _renamed(values, _SETTINGS)


def present_result(result: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the content of a `result.json` with today's keys."""
    return _renamed(result, _RESULT)


def present_history(history: dict[str, Any]) -> dict[str, Any]:
    """Gives the content of a `history.json` today's keys, in place, and returns it."""
    for part in (history, *history["steps"]):
        if "seconds" in part:
            part["seconds"] = _renamed(part["seconds"], _PHASES)
        if "exchanges" in part:
            part["exchanges"] = [one and _renamed(one, _EXCHANGE) for one in part["exchanges"]]
    final, measured = (history.get("scores") or {}).get("final"), history.get("measured")
    if final and measured and final["round"] < measured[-1]["step"] and (loss := (final["own"] or {}).get("loss")):
        # Earlier releases ended the curve with the score of the exported model, even if that was of an earlier round.
        history["measured"] = measured[:-1] if measured[-1]["loss"] == float(f"{loss:.4g}") else measured
    return history


def _renamed(values: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, Any]:
    """Some releases wrote a value under both of its names. It then appears once."""
    return {names.get(key, key): value for key, value in values.items()}
