"""Remembers which rows a home's private runs trained on. Scores have no noise, so they must be of other rows.

A row is known by its mark, a hash of all its cells. An edited row has a new mark. So once a training row is gone, any
new test row may be that row, and only the test rows of the previous start are sure to be unseen.
"""

import base64
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import AfterValidator, Field

from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import PRIVACY
from p2pnode.system.files import exists
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json

type Marks = NDArray[np.uint64]

KEY = "rows"
"""Of `TrainedRows` in `privacy.json`. The other keys are networks."""

_MARKS_MAX = 2**23
"""That a home keeps: 90 MB."""


@dataclass(frozen=True, eq=False)
class Split:
    """The marks of a site's data in one network.

    Args:
        idle: rows that it neither trains nor tests on.
        copies: whether a test row with another mark equals a training row in all that the network reads.
        reading: how the site's table was read, as in `Cells.reading`. It is empty for other data.
    """

    trained: Marks
    tested: Marks
    idle: Marks
    copies: bool = False
    reading: Mapping[str, str | int] = field(default_factory=dict)

    def has_all(self, marks: Marks) -> bool:
        """Returns whether each of these marks belongs to a row of the data."""
        return bool(np.isin(marks, np.concatenate([self.trained, self.tested, self.idle])).all())


def _packed(marks: Marks) -> str:
    return base64.b64encode(np.unique(marks).astype("<u8").tobytes()).decode()


def _unpacked(text: str) -> Marks:
    return np.frombuffer(base64.b64decode(text, validate=True), "<u8")


def _require_packed(text: str) -> str:
    _unpacked(text)
    return text


class TrainedRows(Settings):
    """What a home knows of the rows of its private runs.

    Args:
        by_schema: whether an earlier release began these runs. The home then keeps that release's split.
        networks: all of whose training rows are in `trained`.
        lost: whether a run trained without marks, on data that have changed since.
        trained: their marks, in base64.
        unseen: the marks of the latest test rows, if the home was sure that no run had trained on them.
        reading: how the table was read when the home last recognised its rows. Another reading may give other marks.
        scales: the noise multiplier of all private scales that the home has paid for, as from `paid_scales`.
    """

    by_schema: bool = False
    networks: list[str] = []  # noqa: RUF012  pydantic copies it
    lost: bool = False
    trained: Annotated[str, AfterValidator(_require_packed)] = ""
    unseen: Annotated[str, AfterValidator(_require_packed)] = ""
    reading: dict[str, str | int] = {}  # noqa: RUF012
    scales: dict[str, Annotated[float, Field(gt=0)]] = {}  # noqa: RUF012

    def doubt(self, split: Split | None, others: set[str]) -> tuple[str, str] | None:
        """Why a private run may have trained on a test row, and the remedy; None if the home is sure that none has.

        Args:
            split: None if the data have no marks.
            others: the networks of other runs in which the home has spent privacy.
        """
        if self.lost or not others.issubset(self.networks) or (split is None and (others or self.trained)):
            remedy = "to share scores, join by a new home, with data that no other run has seen"
            return "the node cannot compare its test data with all that its private runs trained on", remedy
        if split is None:
            return None
        if split.copies or np.isin(split.tested, split.trained).any():
            return "some test rows equal training rows", "remove them from the test data, or leave out test_table"
        earlier = _unpacked(self.trained)
        if np.isin(split.tested, earlier).any():
            remedy = "keep the test data, group and test_share of the earlier runs, or give new rows as test_table"
            return "a private run has trained on some test rows", remedy
        if split.has_all(earlier) or np.isin(split.tested, _unpacked(self.unseen)).all():
            return None
        remedy = "restore the earlier rows with all their columns; new rows may be added"
        if changed := [f"{key} {value!r}" for key, value in self.reading.items() if split.reading.get(key) != value]:
            remedy += f". The table is now read differently; those runs read it with {', '.join(changed)}"
        return "rows that a private run trained on are gone or changed, and may now be test rows", remedy

    def after(self, split: Split | None, own: set[str], *, sure: bool) -> Self:
        """The record with the rows of the run that has these networks. Without marks, later runs have a `doubt`."""
        changes: dict[str, Any] = {"networks": sorted({*self.networks} - own), "unseen": ""}
        if split is not None:
            trained = np.union1d(earlier := _unpacked(self.trained), split.trained)
            if len(trained) + len(split.tested) <= _MARKS_MAX:
                unseen = _packed(split.tested) if sure else ""
                changes = {"networks": sorted({*self.networks} | own), "trained": _packed(trained), "unseen": unseen}
                if sure or split.has_all(earlier):
                    changes["reading"] = dict(split.reading)
        return self.model_copy(update=changes)


def read_privacy(home: Home) -> tuple[TrainedRows, dict[str, Any]]:
    """The home's `privacy.json`: its rows, and the unchecked entries of its networks.

    Raises:
        ConfigError: if it is damaged, or a later release wrote it.
    """
    if not exists(home.privacy):
        return TrainedRows(), {}
    values = read_json(home.privacy, RESULTS_BYTES_MAX, "make it readable", "restore it from a backup")
    values = PRIVACY.content(values, home.privacy)
    if not isinstance(rows := values.pop(KEY, {"by_schema": True}), dict):
        raise ConfigError(
            f"{home.privacy}: damaged ({KEY} is no table)",
            remedy="restore it from a backup",
            code="home.damaged-trained-rows",
        )
    return check(TrainedRows, rows, home.privacy), values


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
