"""Decides what the fits of a study may advise, although one member may lie.

A liar sets all that the fits with it show, and so all of the pooled fit. It sets nothing in the fit without it. Hence
the rule: **advice to change the analysis, or a mark on the defended model, needs the agreement of the fits without each
site.** One of them is honest. Where they disagree, a note names the `dissenters` in place of the advice.
"""

from collections.abc import Callable

from p2pnode.sitedata.fit_record import GAPS, Gap, StudyFit, StudyRecord
from p2pnode.sitedata.tables.regression.terms import Term


def dissenters(study: StudyRecord, shows: Callable[[StudyFit], object]) -> tuple[str, ...]:
    """Returns the sites without which the fit does not show something. If one liar has made it up, it is among them.

    The only member of a network has nobody to distrust, so it is never a dissenter.
    """
    others = study.fits[1:]
    return tuple(str(fit.without) for fit in others if len(others) > 1 and not shows(fit))


def has_term(study: StudyRecord, fit: StudyFit, index: int, term: Term) -> bool:
    """Returns whether a fit has a term at all. It has that of empty cells only if one of its sites has such a cell.

    A liar can keep a site's description out of the record, so the fit's own information counts too.
    """
    if not term.is_of_empty_cells or (fit.rows and fit.gaps[index] != "no contrast"):
        return True
    return any(site.cohort.columns[term.place].empty for name, site in study.sites.items() if name != fit.without)


def gap_in(fit: StudyFit, index: int) -> Gap | None:
    """Returns why a fit has no estimate of a coefficient. A fit without a result or without rows shows no gap."""
    return fit.gaps[index] if fit.rows else None


def weakest_gap(study: StudyRecord, index: int) -> Gap | None:
    """Returns the gap of a coefficient that claims the least, among those of all fits.

    A term without a contrast is also collinear, and a collinear one has no finite estimate either. Fewer rows move a
    gap only toward `no contrast`. So among honest sites, this is the gap of the pooled fit, if that has one.
    """
    return max((gap_in(fit, index) for fit in study.fits), key=GAPS.index)
