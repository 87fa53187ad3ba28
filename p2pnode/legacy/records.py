"""Brings the parsed content of small stored records into today's form. Each reader calls its function first."""

from pathlib import Path
from typing import Any

from p2pnode.legacy.formats import Format


def upgrade_optimizer_state(state: Any) -> Any:  # noqa: ANN401  tensors and plain values, nested in any way
    """Returns an optimizer's state with a list of schedules. Version 1 stored a single one."""
    if isinstance(state, dict) and "schedule" in state:
        state["schedules"] = [state.pop("schedule")]
    return state


def is_for_matching(version: object, path: Path) -> bool:
    """Returns whether keys of taggants with this version are for `matching`. Their hash covers it, so it stays 2.

    Raises:
        NewerFormat: if a later release wrote the keys.
    """
    Format("keys", 2).refuse_newer(version, path)
    return isinstance(version, int) and version == 2


def with_stated_layers(schema: dict[str, Any]) -> dict[str, Any]:
    """Returns the values of a schema's file with the layers of its MLP stated, if version 1 has left them open."""
    if schema.get("version", 1) == 1 and schema.get("model") == "mlp":
        return {"hidden": []} | schema
    return schema
