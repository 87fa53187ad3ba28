"""Decides which coefficients of a fitted model get no ratio, and says so."""

from collections.abc import Sequence
from functools import partial

import numpy as np

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import model_shape
from p2pnode.sitedata.fit_record import ModelOutcome, StudyFit, StudyRecord
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.regression.agreement import dissenters, gap_in
from p2pnode.sitedata.tables.regression.model_fit import ModelFit
from p2pnode.sitedata.tables.regression.terms import Term, contrasts, model_terms
from p2pnode.sitedata.wording import counted, listed


def undetermined_terms(
    schema: DataSchema, scaler: Scaler, fit: ModelFit, study: StudyRecord | None, *, trusts_pooled: bool = False
) -> list[int]:
    """Returns the indices, by class and then by term, of the model's coefficients that are no estimate of an effect.

    The training rows may leave a coefficient open. Or the study has found that no site can compare it within its own
    rows: the model's coefficient then only tells the sites apart. And all are none if the model has trained on a
    table that its owner has yet to correct or confirm.

    Args:
        trusts_pooled: whether the pooled fit decides that alone, which lets one liar mark any term.
    """
    terms, outputs = model_terms(schema, scaler), model_shape(schema)[0]
    found = fit.undetermined(contrasts(schema, terms, outputs)).reshape(outputs, -1)
    if study is not None and any(site.in_doubt for site in study.sites.values()):
        found[:] = True
    elif study is not None and (indices := uncompared(study, trusts_pooled=trusts_pooled)):
        studied = np.flatnonzero([term.is_studied for term in terms] * outputs)
        # The study has no empty cells, so it says nothing about their terms.
        found.flat[[at for at in studied[indices] if not terms[at % len(terms)].is_of_empty_cells]] = True
    return np.flatnonzero(found & [term.input is not None for term in terms]).tolist()


def uncompared(study: StudyRecord, *, trusts_pooled: bool = False) -> list[int]:
    """Returns the indices of the study's coefficients that no site can compare within its own rows, by `agreement`.

    A fit that lacks most rows shows nothing, because the model trains on many of those too.
    """

    def shows(index: int, fit: StudyFit) -> bool:
        return gap_in(fit, index) in ("no contrast", "collinear") and fit.rows > fit.omitted

    pooled = study.fits[0]
    claimed = (index for index in range(len(pooled.gaps)) if shows(index, pooled))
    return [index for index in claimed if trusts_pooled or not dissenters(study, partial(shows, index))]


def held_terms(schema: DataSchema, scaler: Scaler, fit: ModelFit) -> list[int]:
    """Returns the same kind of indices for the terms that have needed the fit's `correction`."""
    if not fit.robust:
        return []
    terms, of_outputs = model_terms(schema, scaler), fit.held.reshape(model_shape(schema))
    return np.flatnonzero([one.input is not None and held[one.input] for held in of_outputs for one in terms]).tolist()


def notes_on_model(schema: DataSchema, scaler: Scaler, outcome: ModelOutcome) -> list[str]:
    """Returns what a reader of the model's coefficients must be told."""
    notes, terms = [], model_terms(schema, scaler)
    if not outcome.converged:
        notes.append(
            f"the model has not converged after {counted(outcome.steps, 'step')} of Newton's method, so its "
            "coefficients may be short of the estimate. Remedy: give the run more --steps. If that does not help, a "
            "member may be sending false sums"
        )
    if named := [terms[index % len(terms)] for index in outcome.undetermined]:
        notes.append(
            f"the data cannot tell the effect of {terms_in_words(named)}, so the model's coefficients for them are no "
            "estimates. Such a term follows from other columns, is compared within no site, or separates the outcomes. "
            "That holds for all of them while the model trains on a table that is in doubt, which `p2pnode estimates` "
            "omits. Remedy: none for predictions; else ignore a column, merge categories, or answer the doubt"
        )
    if named := [terms[index % len(terms)] for index in outcome.held]:
        notes.append(
            f"nearly all sites show an effect of {terms_in_words(named)} that the fit of their sums has lost or "
            "reversed. A site with unusual rows can cause that, and so can false sums. The model keeps the sites' sign "
            "with a small size, so it may predict worse. Remedy: take the size from `p2pnode estimates`, and check the "
            "model's scores at each site"
        )
    return notes


def terms_in_words(terms: Sequence[Term]) -> str:
    """Names these terms, and their columns first, since a long list is cut."""
    columns, names = (
        [*dict.fromkeys(each)] for each in zip(*((one.column.name, one.name) for one in terms), strict=True)
    )
    return f"{listed(columns)} in the {'term' if len(names) == 1 else 'terms'} {listed(names)}"
