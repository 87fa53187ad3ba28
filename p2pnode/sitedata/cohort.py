"""Keeps the figures for the study's first table in a home's `cohort.json`, for a run on tables.

The file has a summary of the site's own rows, and what the members have sent about theirs. Only `p2pnode report` shows
it. No figure in it is sent, logged or served, and none has a say in training.
"""

from collections.abc import Mapping
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pnode.config.class_shares import AGREED
from p2pnode.config.data_schema import MAGNITUDE_MAX, Column, DataSchema
from p2pnode.config.genesis import Genesis, Name
from p2pnode.config.settings import Settings
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format, NewerFormat
from p2pnode.sitedata import class_counts
from p2pnode.sitedata.statistics import REPORT, Numbers
from p2pnode.storage.homes.run_files import about
from p2pnode.storage.json_records import load_json, save_json
from p2pnode.system.files import exists

COHORT = Format("cohort")
"""Of `cohort.json`."""

_IF_DAMAGED = "delete it; only the report needs it"

_Count = Annotated[int, Field(ge=0, lt=2**64)]


class ColumnSummary(Settings):
    """The cells of one column at one site.

    Args:
        mean, deviation: of a column of numbers; 0 if it has none. The variance is divided by n.
        counts: of each category, in the schema's order.
    """

    empty: _Count
    mean: Annotated[float, Field(ge=-2 * MAGNITUDE_MAX, le=2 * MAGNITUDE_MAX)] = 0.0
    deviation: Annotated[float, Field(ge=0, le=2 * MAGNITUDE_MAX)] = 0.0
    counts: list[_Count] = Field([])


class Cohort(Settings):
    """A summary of all rows of a site that have a target, both for training and for testing.

    Args:
        left_out: the rows without a target.
        columns: the schema's `row_columns`.
    """

    rows: _Count
    left_out: _Count
    columns: list[ColumnSummary]


class Claims(Settings):
    """What one member has sent about its training rows. The values are as they arrived, so they may be absurd.

    Args:
        statistics: its `statistics.report`, in hexadecimal; None if this site has not received one.
        classes: its `class_counts.report` without the zeros at the end; None likewise.
        rows: the number that its first update stated; None likewise.
    """

    statistics: Annotated[str, Field(pattern=r"^([0-9a-f]{2})*$")] | None = None
    classes: list[_Count] | None = None
    rows: _Count | None = None


class Record(Settings):
    """The content of `cohort.json`. `claims` are by the name of the member."""

    network: str
    own: Cohort
    claims: dict[Name, Claims] = Field({})


def summarize(schema: DataSchema, train: Numbers, test: Numbers, samples: int) -> Cohort:
    """The summary of a site's rows. The arguments are those of a `SiteTable`."""
    columns = [
        _summary(column, np.concatenate([train[:, index], test[:, index]]))
        for index, column in enumerate(schema.row_columns)
    ]
    rows = len(train) + len(test)
    return Cohort(rows=rows, left_out=samples - rows, columns=columns)


def _summary(column: Column, cells: Numbers) -> ColumnSummary:
    values = cells[~np.isnan(cells)]
    empty = len(cells) - len(values)
    if column.classes:
        counts = np.bincount(values.astype(np.int64), minlength=len(column.classes))
        return ColumnSummary(empty=empty, counts=counts.tolist())
    if not len(values):
        return ColumnSummary(empty=empty)
    return ColumnSummary(empty=empty, mean=float(values.mean()), deviation=float(values.std()))


def read_record(home: Home, genesis: Genesis) -> Record | None:
    """The record of this run. It is None if the run is not on tables, or an earlier release has run it.

    Raises:
        ConfigError: if the file is damaged, or a later release wrote it.
    """
    schema = genesis.training.data
    if schema is None or schema.target is None:
        return None
    record = load_json(Record, COHORT, home.cohort, _IF_DAMAGED)
    if record is None or record.network != genesis.first_network.hex():
        return None
    if not _fits(record.own, schema):
        raise ConfigError(
            f"{home.cohort}: its counts do not fit the schema and the rows",
            remedy=_IF_DAMAGED,
            code="home.cohort-mismatch",
        )
    return record


def _undamaged_record(home: Home, genesis: Genesis) -> Record | None:
    """The record for a node. Only the report needs the file, so a damaged one must not keep the node from training."""
    try:
        return read_record(home, genesis)
    except NewerFormat:
        raise
    except ConfigError:
        return None


def _fits(cohort: Cohort, schema: DataSchema) -> bool:
    widths = [len(column.classes) for column in schema.row_columns]
    has_the_columns = [len(one.counts) for one in cohort.columns] == widths
    return has_the_columns and all(
        one.empty + sum(one.counts) == cohort.rows if one.counts else one.empty <= cohort.rows for one in cohort.columns
    )


def _write(home: Home, record: Record) -> None:
    save_json(home.cohort, COHORT, record.model_dump(exclude_defaults=True))


def record_own(home: Home, genesis: Genesis, own: Cohort) -> None:
    """Keep the summary of the rows with which the node starts. A finished run keeps that of the rows that it had."""
    if exists(home.result) and not about(home.result).get("failure"):
        return
    before = _undamaged_record(home, genesis)
    if before is None or before.own != own:
        _write(home, Record(network=genesis.first_network.hex(), own=own, claims=before.claims if before else {}))


class ClaimRecorder:
    """Adds the members' claims to the record, as the rounds decide them. Without a record it does nothing.

    It keeps only the first claim of each kind, so a member can cause at most two writes. Members are given by their
    index in the genesis.
    """

    def __init__(self, home: Home, genesis: Genesis) -> None:
        self._home, self._training = home, genesis.training
        self._names = [member.name for member in genesis.members]
        self._record = _undamaged_record(home, genesis)

    def opened(self, payloads: Mapping[int, bytes]) -> None:
        """Take the payloads of the opening round: any statistics, and then any counts of the classes."""
        if self._record is not None:
            self._add({member: self._parts(payload) for member, payload in payloads.items()})

    def stated_rows(self, rows: Mapping[int, int]) -> None:
        """Take the numbers of samples in the updates of a round. A member that states none has 0."""
        self._add({member: {"rows": count} for member, count in rows.items() if count})

    def _parts(self, payload: bytes) -> dict[str, object]:
        training = self._training
        assert training.data is not None
        parts: dict[str, object] = {}
        length = len(training.data.quantities) * REPORT.itemsize if training.opens else 0
        if training.opens:
            parts["statistics"] = payload[:length].hex()
        if training.class_shares == AGREED:
            counts = np.frombuffer(payload[length : length + class_counts.REPORT_BYTES], class_counts.COUNT)
            parts["classes"] = np.trim_zeros(counts, "b").tolist()
        return parts

    def _add(self, received: Mapping[int, Mapping[str, object]]) -> None:
        if self._record is None:
            return
        claims = dict(self._record.claims)
        for member, parts in received.items():
            known = claims.get(self._names[member], Claims())
            if new := {kind: value for kind, value in parts.items() if getattr(known, kind) is None}:
                claims[self._names[member]] = known.model_copy(update=new)
        if claims != self._record.claims:
            self._record = self._record.model_copy(update={"claims": claims})
            _write(self._home, self._record)
