"""Decides which coefficients of a fitted model get no ratio, and says so."""

from collections.abc import Sequence

import numpy as np

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import model_shape
from p2pnode.sitedata.fit_record import ModelOutcome, StudyRecord
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.regression.model_fit import ModelFit
from p2pnode.sitedata.tables.regression.terms import Term, contrasts, model_terms
from p2pnode.sitedata.wording import counted, listed


def undetermined_terms(schema: DataSchema, scaler: Scaler, fit: ModelFit, study: StudyRecord | None) -> list[int]:
    """Returns the indices, by class and then by term, of the model's coefficients that are no estimate of an effect.

    The training rows may leave a coefficient open. Or the study has found that no site can compare it within its own
    rows: the model's coefficient then only tells the sites apart. A study that lacks most rows says nothing.
    """
    terms, outputs = model_terms(schema, scaler), model_shape(schema)[0]
    found = fit.undetermined(contrasts(schema, terms, outputs)).reshape(outputs, -1)
    if study is not None and study.fits[0].rows > sum(site.withheld for site in study.sites.values()):
        gaps = np.array([gap in ("no contrast", "collinear") for gap in study.fits[0].gaps]).reshape(outputs, -1)
        found[:, [term.is_studied for term in terms]] |= gaps
    return np.flatnonzero(found & [term.input is not None for term in terms]).tolist()


def notes_on_model(schema: DataSchema, scaler: Scaler, outcome: ModelOutcome) -> list[str]:
    """Returns what a reader of the model's coefficients must be told."""
    notes, terms = [], model_terms(schema, scaler)
    if not outcome.converged:
        notes.append(
            f"the model has not converged after {counted(outcome.steps, 'step')} of Newton's method, so its "
            "coefficients may be short of the estimate. Remedy: give the run more --steps. If that does not help, a "
            "member may be changing its answers"
        )
    if named := [terms[index % len(terms)] for index in outcome.undetermined]:
        notes.append(
            f"the data cannot tell the effect of {terms_in_words(named)}, so the model's coefficients for them are no "
            "estimates. Such a term follows from other columns, is compared within no site, or separates the outcomes. "
            "Remedy: none for predictions; else ignore a column, or merge categories"
        )
    return notes


def terms_in_words(terms: Sequence[Term]) -> str:
    """Names these terms, and their columns first, since a long list is cut."""
    columns, names = (
        [*dict.fromkeys(each)] for each in zip(*((one.column.name, one.name) for one in terms), strict=True)
    )
    return f"{listed(columns)} in the {'term' if len(names) == 1 else 'terms'} {listed(names)}"
