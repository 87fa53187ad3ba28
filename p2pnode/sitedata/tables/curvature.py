"""Estimates from the tables at hand how many gradient steps a Cox or a Poisson regression needs.

Along a direction in which the loss has the curvature λ, steps of the total size T leave the share exp(−λT) of the way
to the estimate. λ is small for a category with few of the events, and for columns that nearly follow from each other.

Near the estimate, a model expects events where they occurred. So the curvature is about the second moment of the
inputs among the events, and it needs no fitted model.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

from p2pnode.config.data_schema import DataSchema
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.rows import features, inputs_of

_INPUTS_MAX = 1000
"""The estimate needs a square matrix of this size, and its eigenvalues."""

_ROWS_AT_ONCE = 2**12

_INFORMATION_MIN = 5.0
"""In events. With less, the data themselves hardly determine a direction, and more steps would not help."""

_WAY = 2.0
"""The assumed distance from 0 to the estimate along each direction. It is that of a ratio of about 7."""

_GAP_MAX = 0.25
"""In standard errors."""


@dataclass(frozen=True, eq=False)
class Curvature:
    """The eigenvalues of the loss's Hessian in the directions that the data determine, and the number of events."""

    eigenvalues: Numbers
    events: float

    @classmethod
    def of(cls, schema: DataSchema, scaler: Scaler, sites: Sequence[Numbers]) -> Self | None:
        """Returns that of these sites' training rows; None if they have no event, or too many inputs."""
        events = float(sum(rows[:, -1].sum() for rows in sites))
        if not events or inputs_of(schema) > _INPUTS_MAX:
            return None
        of_all_sites = sum(_information(schema, scaler, rows[rows[:, -1] > 0]) for rows in sites)
        information = np.linalg.eigvalsh(of_all_sites).astype(np.float64)
        return cls(information[information >= _INFORMATION_MIN] / events, events)

    def is_crossed_by(self, total_step: float) -> bool:
        """Whether gradient steps whose sizes have this sum end close to the estimate."""
        standard_errors = 1 / np.sqrt(self.eigenvalues * self.events)
        return bool((_WAY * np.exp(-self.eigenvalues * total_step) <= _GAP_MAX * standard_errors).all())


def _information(schema: DataSchema, scaler: Scaler, rows: Numbers) -> Numbers:
    """The Fisher information of one site's rows with events. The last input is the intercept's."""
    moments = np.zeros((inputs_of(schema) + 1,) * 2)
    for at in range(0, len(rows), _ROWS_AT_ONCE):
        part = rows[at : at + _ROWS_AT_ONCE]
        inputs = np.column_stack([features(part, schema, scaler), np.ones(len(part))])
        moments += inputs.T @ (inputs * part[:, -1:])
    if schema.loss == "cox" and len(rows):  # the site's baseline hazard takes up its means
        moments -= np.outer(moments[-1], moments[-1]) / moments[-1, -1]
    return moments
