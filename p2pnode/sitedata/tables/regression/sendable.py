"""Decides which of a site's rows count in the sums that it sends. All other rows are in none of them.

A member reads two kinds of sums: the model's, with the statistics of the columns, and the study's. It can subtract one
from the other, which leaves a sum over the rows that only one kind has. So the limits of `small_cells` hold for three
sets: the model's rows, the study's rows, and the rows that are in exactly one of these.
"""

from typing import NamedTuple

import numpy as np

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import ROWS_PER_TERM, model_shape
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import small_cells
from p2pnode.sitedata.tables.regression.small_cells import Mask, Patients
from p2pnode.sitedata.tables.regression.terms import study_terms
from p2pnode.sitedata.wording import listed


class Sendable(NamedTuple):
    """Marks the rows of the study, those of the model, and those without empty cells.

    Args:
        cause: tells the owner why rows are withheld.
    """

    study: Mask
    model: Mask
    complete: Mask
    cause: str


def sendable_rows(
    schema: DataSchema, rows: Numbers, patients: Numbers | None, least: int, trains: Mask | None = None
) -> Sendable:
    """Returns the rows whose sums may leave the site.

    The study takes only complete rows, as R and Stata do. A filled-in confounder is not adjusted for, which gives false
    findings even if its cells are empty by chance.

    Args:
        patients: a number for each row that the rows of one patient share, or None if the schema has no group.
        least: the fewest patients in a cell.
        trains: the training rows. By default there is no model.
    """
    whose, trains = Patients.of(patients, len(rows), least), np.zeros(len(rows), bool) if trains is None else trains
    empty = np.isnan(rows[:, : len(schema.columns)]) & [column.can_be_missing for column in schema.columns]
    complete = ~empty.any(axis=1)
    study, model, causes = complete, trains, list[str]()

    def limited(kept: Mask, *, pairs: bool = False) -> Mask:
        while True:
            causes.extend(small_cells.columns_with_small_cells(schema, rows[kept], whose[kept], pairs=pairs))
            kept = small_cells.without_small_cells(schema, rows, whose, kept, pairs=pairs)
            if not (rare := [group for group in _outcome_groups(schema, rows) if whose.is_small(kept & group)]):
                return kept
            causes.append(schema.row_columns[-1].name)
            # The sums of the other classes stay valid. But rows without their events would bias a rate or a hazard.
            kept = kept & ~np.any(rare, axis=0) & bool(schema.row_columns[-1].classes)

    is_too_small = False
    while True:
        study, model = limited(study, pairs=True), limited(model)
        if study.any() and study.sum() < ROWS_PER_TERM * _coefficients(schema, rows[study]):
            study, is_too_small = np.zeros_like(study), True
        differing = study ^ model
        if not (study.any() and model.any()) or not (exposed := differing & ~limited(differing)).any():
            break
        study, model = study & ~exposed, model & ~exposed

    reasons = [f"a sum would have fewer than {least} patients with some values of {listed([*dict.fromkeys(causes)])}"]
    reasons = reasons * bool(causes) + [f"it has fewer than {ROWS_PER_TERM} rows for each coefficient"] * is_too_small
    return Sendable(study, model, complete, ", and as ".join(reasons) or f"they have fewer than {least} patients")


def _outcome_groups(schema: DataSchema, rows: Numbers) -> list[Mask]:
    """Returns the rows of each class, or those with an event. A gradient holds the sum of each such group's columns."""
    if classes := schema.row_columns[-1].classes:
        return [rows[:, -1] == index for index in range(len(classes))]
    return [] if schema.loss is None else [rows[:, -1] > 0]


def _coefficients(schema: DataSchema, rows: Numbers) -> int:
    """Returns the number of coefficients whose terms vary in these complete rows."""
    return sum(bool(np.ptp(term.values(rows))) for term in study_terms(schema)) * model_shape(schema)[0]
