"""Decides which of a site's rows count in the sums that it sends. All other rows are in none of them.

A member reads two kinds of sums: the model's, with the statistics of the columns, and the study's. It can subtract one
from the other, which leaves a sum over the rows that only one kind has. So the limits of `small_cells` hold for three
sets: the model's rows, the study's rows, and the rows that are in exactly one of these.

**The outcome never takes a row out of the model**, because that would bias its risks. If an outcome is too rare, the
model's sums say how often it occurs, but not in which rows. The study may lose rows for it, as each site has its own
intercept there.
"""

from collections.abc import Sequence
from itertools import count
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
        hidden: the model's rows of which its sums show only the total outcome.
        cause: tells the owner why rows are withheld.
    """

    study: Mask
    model: Mask
    complete: Mask
    hidden: Mask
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

    def limited(kept: Mask, groups: Sequence[Mask] = (), *, pairs: bool = False) -> Mask:
        while True:
            causes.extend(small_cells.columns_with_small_cells(schema, rows[kept], whose[kept], pairs=pairs))
            kept = small_cells.without_small_cells(schema, rows, whose, kept, pairs=pairs)
            if not (rare := [group for group in groups if whose.is_small(kept & group)]):
                return kept
            causes.append(schema.row_columns[-1].name)
            # The sums of the other classes stay valid. But rows without their events would bias a rate or a hazard.
            kept = kept & ~np.any(rare, axis=0) & bool(schema.row_columns[-1].classes)

    def studied(kept: Mask, groups: Sequence[Mask] = ()) -> Mask:
        kept = limited(kept, groups, pairs=True)
        too_few.append(bool(kept.any() and kept.sum() < ROWS_PER_TERM * _coefficients(schema, rows[kept])))
        return kept & (not too_few[-1])

    def exposed(groups: Sequence[Mask] = ()) -> Mask:
        differing = (study ^ model) & (study.any() and model.any())
        return differing & ~limited(differing, groups)

    too_few, outcomes = list[bool](), _outcome_groups(schema, rows)
    while True:
        study, model = studied(study), limited(model)
        if not (lone := exposed()).any():
            break
        study, model = study & ~lone, model & ~lone

    if schema.loss == "cox":  # Each site has its own baseline hazard, so the others' sums stay valid without this one.
        model = limited(model, outcomes)
    hidden, shown = _hidden(schema, outcomes, whose, model)
    for attempt in count():
        study = studied(study, outcomes)
        if not (lone := exposed(shown)).any():
            break
        if not (lone & study).any():  # Only the model has these rows, so the study gives up others to hide them.
            either, lone = study | model, np.zeros_like(lone)
            lone[either] = small_cells.companions(schema, rows[either], whose[either], (study ^ model)[either])
            if not lone.any():
                lone[np.flatnonzero(study & model)[: 2**attempt]] = True
        study = study & ~lone & lone.any()

    reasons = [f"a sum would have fewer than {least} patients with some values of {listed([*dict.fromkeys(causes)])}"]
    reasons = reasons * bool(causes) + [f"it has fewer than {ROWS_PER_TERM} rows for each coefficient"] * any(too_few)
    cause = ", and as ".join(reasons) or f"they have fewer than {least} patients"
    return Sendable(study, model, complete, hidden, cause)


def _hidden(schema: DataSchema, outcomes: Sequence[Mask], whose: Patients, model: Mask) -> tuple[Mask, list[Mask]]:
    """Returns the rows among which the model's rare outcomes hide, and the groups that its sums still tell apart.

    Rare classes hide in the commonest one, and the few counts above 0 among all rows.
    """
    if not (rare := [group for group in outcomes if whose.is_small(model & group)]):
        return np.zeros_like(model), [*outcomes]
    if schema.loss is not None:
        return model, []
    merged = np.asarray(np.any([*rare, max(outcomes, key=lambda group: whose.count(model & group))], axis=0))
    return model & merged, [merged, *(group & ~merged for group in outcomes)]


def _outcome_groups(schema: DataSchema, rows: Numbers) -> list[Mask]:
    """Returns the rows of each class, or those with an event. A gradient holds the sum of each such group's columns."""
    if classes := schema.row_columns[-1].classes:
        return [rows[:, -1] == index for index in range(len(classes))]
    return [] if schema.loss is None else [rows[:, -1] > 0]


def _coefficients(schema: DataSchema, rows: Numbers) -> int:
    """Returns the number of coefficients whose terms vary in these complete rows."""
    return sum(bool(np.ptp(term.values(rows))) for term in study_terms(schema)) * model_shape(schema)[0]
