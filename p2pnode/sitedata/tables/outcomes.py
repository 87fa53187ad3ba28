"""The outcomes that span two columns or have a range of their own: the time to an event, and a count.

In a loaded row, the target is last, and any time or exposure comes before it; see `DataSchema.row_columns`.

The labels divide events and counts by their common mean. So the losses have about the same curvature whether the
outcome is rare or frequent, and one learning rate suits all tables. That does not move their minimum.
"""

import math

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.errors import ConfigError
from p2pnode.sitedata.evaluation.near_ties import merge_near_ties
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.reading.values import Values
from p2pnode.sitedata.wording import listed

STRATA = 2**24
"""The numbers of strata are below it, so that float32 holds them."""

_MEAN_MIN = 0.01
"""In scales. The common mean is 0 if most sites have no event, and then a liar can make it tiny."""


def unobserved(values: Values, schema: DataSchema, outcome: Numbers) -> tuple[NDArray[np.bool_], list[str]]:
    """The rows that have a target but cannot be used, and notes on them. They lack their time, or were not exposed.

    Args:
        outcome: the columns of a loaded row after its features.

    Raises:
        ConfigError: if a time, an exposure or a count is impossible, or no row is left.
    """
    target, period = outcome[:, -1], schema.time or schema.exposure
    if schema.loss == "poisson":
        assert schema.target is not None
        remedy = "correct it, or list it under `missing` in the schema. For a rate, give the count and its --exposure"
        _refuse(values, schema.target, (target < 0) | (target % 1 > 0), "is no count", remedy, "table.not-a-count")
    if period is None:
        return np.zeros(len(target), bool), []
    lengths = outcome[:, 0]
    require_period(values, period, lengths)
    lacking, what = np.isnan(lengths), "is empty"
    if period is schema.exposure:
        impossible = (lengths == 0) & (target > 0)
        _refuse(
            values,
            period,
            impossible,
            "is no exposure, but its count is above 0",
            "correct it",
            "table.count-without-exposure",
        )
        lacking, what = lacking | (lengths == 0), "is empty or 0"
    if (lacking | np.isnan(target)).all():
        raise ConfigError(
            f"{values.cells.path}: column {period.name!r} {what} in all rows with a target",
            remedy="fill it in",
            code="table.no-period",
        )
    lacking &= ~np.isnan(target)
    if not (rows := values.cells.rows[lacking].tolist()):
        return lacking, []
    return lacking, [f"{values.cells.path}: left out, as {period.name!r} {what}: row {listed(rows)}"]


def require_period(values: Values, column: Column, lengths: Numbers) -> None:
    """Raise `ConfigError` if a time or an exposure is negative."""
    remedy = "correct it, or list it under `missing` in the schema"
    _refuse(values, column, lengths < 0, "is negative", remedy, "table.negative-period")


def _refuse(values: Values, column: Column, wrong: NDArray[np.bool_], problem: str, remedy: str, code: str) -> None:
    """Raise `ConfigError` for the first cell of the column that `wrong` marks, if there is one."""
    if wrong.any():
        raise ConfigError(f"{values.cells.place(column.name, int(wrong.argmax()))} {problem}", remedy=remedy, code=code)


def _common_mean(scaler: Scaler, index: int) -> float:
    return max(scaler.centre[index], _MEAN_MIN * scaler.scale[index])


def common_count(scaler: Scaler) -> float:
    """Returns the number by which the labels divide the counts or the events."""
    return _common_mean(scaler, -1)


def _common_exposure(schema: DataSchema, scaler: Scaler) -> float:
    return 1.0 if schema.exposure is None else _common_mean(scaler, -2)


def log_common_rate(schema: DataSchema, scaler: Scaler) -> float:
    """The logarithm of the rate that a Poisson model predicts where its output is 0."""
    return math.log(common_count(scaler)) - math.log(_common_exposure(schema, scaler))


def exposures(rows: Numbers, schema: DataSchema) -> Numbers:
    """Without such a column, each row has the exposure 1."""
    return np.ones(len(rows)) if schema.exposure is None else rows[:, -2]


def count_labels(rows: Numbers, schema: DataSchema, scaler: Scaler) -> NDArray[np.float32]:
    """(rows, 2): the scaled count, and the logarithm of the scaled exposure."""
    offsets = np.log(exposures(rows, schema)) - math.log(_common_exposure(schema, scaler))
    return np.column_stack([rows[:, -1] / common_count(scaler), offsets]).astype(np.float32)


def survival_labels(rows: Numbers, scaler: Scaler, stratum: int) -> NDArray[np.float32]:
    """(rows, 3): the rank of the time, the scaled event, and the stratum. In float32, the times could become ties."""
    ranks = np.unique(merge_near_ties(rows[:, -2]), return_inverse=True)[1]
    events = rows[:, -1] / common_count(scaler)
    return np.column_stack([ranks, events, np.full(len(rows), stratum)]).astype(np.float32)
