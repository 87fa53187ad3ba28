"""The format in which a site answers a round of the study."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import MAGNITUDE_MAX, DataSchema
from p2pnode.config.newton import model_shape
from p2pnode.sitedata.cohort import Cohort, ColumnSummary
from p2pnode.sitedata.fit_record import OMITTED, StudySite
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.newton import Fields, Record
from p2pnode.sitedata.tables.regression.terms import study_terms


class Statements:
    """A site's statement is one record of `dtype`. All its numbers are in the columns' own units.

    The record `site` describes the site's rows as a `Cohort` does. Zeros mean that the site does not answer. Its
    `usual` has the order of magnitude of each column's spread without outliers, or 0 if the column does not vary.

    `fits` has the site's sums for each fit:

    - `change`: how much its log-likelihood has risen from the anchor to the trial.
    - `gradient` and the triangle of `information`, at the trial.
    - the triangle of `outer`, the sum of the outer products of the scores, once the fit `awaits_outer`.
    - `spread`: the sum of the squared residuals, and that of the squared expected counts. Only the errors need them.

    Attributes:
        terms, size: the term of each coefficient, and their number.
    """

    def __init__(self, schema: DataSchema, members: int) -> None:
        self.schema, self.members, self.terms = schema, members, study_terms(schema) * model_shape(schema)[0]
        self.size = len(self.terms)
        self.has_outer = schema.group is not None or schema.loss == "poisson"
        columns, entries = len(schema.row_columns), algebra.triangle_size(self.size)
        site: Fields = [
            *((name, "<u4", ()) for name in ("answers", "rows", "patients", *OMITTED)),
            ("empty", "<u4", (columns,)),
            ("counts", "<u4", (sum(len(column.classes) for column in schema.row_columns),)),
            *((name, "<f8", (columns,)) for name in ("mean", "deviation", "usual")),
        ]
        sums: Fields = [
            ("change", "<f8", ()),
            ("gradient", "<f8", (self.size,)),
            ("information", "<f8", (entries,)),
            ("outer", "<f8", (entries * self.has_outer,)),
            ("spread", "<f8", (2,)),
        ]
        self.dtype = np.dtype([("site", site), ("fits", sums, (members + 1,))])

    def parse(self, data: NDArray[np.uint8]) -> Record | None:
        """Returns the statement in these bytes, or None if they state nothing, or rows that cannot exist."""
        statement = data.view(self.dtype).reshape(())
        site = statement["site"]
        rows, sums = int(site["rows"]), [counts.sum() for counts in self._counts(site)]
        adds_up = all(
            empty + counted == rows if column.classes else empty <= rows
            for column, empty, counted in zip(self.schema.row_columns, site["empty"].tolist(), sums, strict=True)
        )
        is_plausible = (np.abs([site["mean"], site["deviation"], site["usual"]]) <= MAGNITUDE_MAX).all()
        is_possible = adds_up and is_plausible and (site["deviation"] >= 0).all() and site["patients"] <= rows
        return statement if site["answers"] == 1 and is_possible else None

    def describe(self, site: Record, rows: StudySite, usual: Sequence[float]) -> None:
        """Writes the description of a site's rows into the record `site` of its statement."""
        columns = rows.cohort.columns
        site["answers"], site["rows"], site["patients"] = 1, rows.cohort.rows, rows.patients
        site["usual"], site["counts"] = usual, [count for column in columns for count in column.counts]
        for name in OMITTED:
            site[name] = getattr(rows, name)
        for name in ("empty", "mean", "deviation"):
            site[name] = [getattr(column, name) for column in columns]

    def described(self, site: Record) -> StudySite:
        """Returns the description in the record `site` of a statement that has passed `parse`."""
        figures = zip(
            *(site[name].tolist() for name in ("empty", "mean", "deviation")), self._counts(site), strict=True
        )
        columns = [
            ColumnSummary(empty=empty, mean=mean, deviation=deviation, counts=counts.tolist())
            for empty, mean, deviation, counts in figures
        ]
        cohort = Cohort(rows=int(site["rows"]), left_out=0, columns=columns)
        return StudySite(cohort=cohort, **{name: int(site[name]) for name in ("patients", *OMITTED)})

    def _counts(self, site: Record) -> list[NDArray[np.int64]]:
        ends = np.cumsum([len(column.classes) for column in self.schema.row_columns])
        return np.split(site["counts"].astype(np.int64), ends[:-1])
