"""Reads a home's `privacy.json`, as far as that is needed to load its data."""

from typing import Annotated, Any

from pydantic import Field

from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import PRIVACY
from p2pnode.system.files import exists
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json

KEY = "rows"
"""Of the `PrivacyRecord` in `privacy.json`. The other keys are networks."""


class PrivacyRecord(Settings):
    """What holds for all private runs of a home.

    Args:
        by_schema: whether an earlier release began these runs. The home then keeps that release's split.
        scales: the noise multiplier of all private scales that the home has paid for, as from `paid_scales`.
    """

    by_schema: bool = False
    scales: dict[str, Annotated[float, Field(gt=0)]] = {}  # noqa: RUF012  pydantic copies it


def read_privacy(home: Home) -> tuple[PrivacyRecord, dict[str, Any]]:
    """The home's `privacy.json`: its record, and the unchecked entries of its networks.

    Raises:
        ConfigError: if it is damaged, or a later release wrote it.
    """
    if not exists(home.privacy):
        return PrivacyRecord(), {}
    values = read_json(home.privacy, RESULTS_BYTES_MAX, "make it readable", "restore it from a backup")
    values = PRIVACY.content(values, home.privacy)
    if not isinstance(rows := values.pop(KEY, {"by_schema": True}), dict):
        raise ConfigError(
            f"{home.privacy}: damaged ({KEY} is no table)",
            remedy="restore it from a backup",
            code="home.damaged-trained-rows",
        )
    known = {name: value for name, value in rows.items() if name in PrivacyRecord.model_fields}
    return check(PrivacyRecord, known, home.privacy), values


def protected_group(home: Home, genesis: Genesis) -> str | None:
    """Returns the column whose persons a private run protects, or None if it protects single samples.

    That is the schema's `group`, but a run keeps the one in its first entry of the ledger.
    """
    entries, schema = read_privacy(home)[1], genesis.training.data
    run = genesis.first_network.hex()
    for network, entry in entries.items():
        if isinstance(entry, dict) and run in (network, entry.get("run")):
            return entry.get("group")
    return None if schema is None else schema.group
