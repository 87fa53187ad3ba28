"""Writes the notes below a study's estimates. Each remedy that changes the analysis follows the rule of `agreement`."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial

import numpy as np

from p2pnode.outputs.estimates import MOVE_MIN, EstimateJson, TermJson, move_of
from p2pnode.sitedata.cohort import Cohort
from p2pnode.sitedata.fit_record import Gap, StudyFit, StudyRecord, StudySite
from p2pnode.sitedata.tables.regression.agreement import dissenters, gap_in, has_term, weakest_gap
from p2pnode.sitedata.tables.regression.terms import Term
from p2pnode.sitedata.tables.regression.undetermined import terms_in_words
from p2pnode.sitedata.wording import counted, listed

_CAUSES: dict[Gap, tuple[str, str]] = {
    "no contrast": (
        "no site can compare it within its own rows, so it cannot be told from the differences between the sites",
        "ignore the column, merge categories, or add a site that has both groups",
    ),
    "collinear": (
        "within the sites it follows from other terms. Either columns repeat each other, or no site has both of the "
        "groups that it compares",
        "ignore one of these columns, or merge categories",
    ),
    "separation": (
        "it separates the outcomes, as a category without events does, so its estimate is infinite",
        "merge categories, or ignore the column",
    ),
}
"""The cause and the remedy of each gap. A remedy also suits the gaps above it, which the honest fit may have."""

_ERRORS = {
    "sandwich": "the counts vary more than a Poisson model expects, so the standard errors are sandwich errors",
    "cluster": "some patients have several rows, so the standard errors are sandwich errors, clustered by patient. "
    "That does not make the estimates conditional on matched sets",
}

_OMITTED = {
    "in_doubt": "that look unfit for this regression, until their owners have corrected or confirmed them",
    "incomplete": "with empty cells",
    "withheld": "in small cells, whose sums could reveal patients",
}

_NO_RESULT = "no finding can hold, because these fits"


def of_failed_fits(study: StudyRecord) -> Iterator[str]:
    """Yields the notes on the fits that outliers have spoilt, and on those that have not converged."""
    outlying = dict.fromkeys(name for fit in study.fits for name in fit.outlying)
    for sites, columns in _grouped(outlying, lambda name: dissenters(study, lambda one: name in one.outlying)):
        spoilt = [fit for fit in study.fits if {*columns} & {*fit.outlying}]
        yield (
            f"{_NO_RESULT} have no result: {_names(spoilt)}. Some values of {listed(columns)} lie so far from the "
            "others that the fits cannot adjust for the usual ones. "
        ) + _advice(
            sites,
            "check the units, list any code for a missing value under `missing` in the schema, and ignore columns that "
            "repeat others",
            "have the units and the codes for missing values checked there",
        )
    if unfinished := [*filter(_is_unfinished, study.fits)]:
        yield f"{_NO_RESULT} have not converged: {_names(unfinished)}. " + _advice(
            dissenters(study, _is_unfinished),
            "give the run more --steps, and ignore any column that gives the outcome away",
            "give the run more --steps. If that does not help, have the table checked there",
        )


def of_absent_sites(study: StudyRecord) -> Iterator[str]:
    """A liar can lead a fit to a point at which honest sums overflow. So only all fits together can blame a site."""
    without_rows = [name for name, site in study.sites.items() if not site.cohort.rows]
    members = [str(fit.without) for fit in study.fits[1:] if fit.without not in without_rows]

    def lacking(name: str) -> tuple[int, ...]:
        return tuple(at for at, fit in enumerate(study.fits) if fit.without != name and _lacks(name, fit))

    remedy = "Remedy: start all nodes, and give the run more steps by `p2pnode members propose HOME --steps +40`"
    for places, absent in _grouped(filter(lacking, members), lacking):
        if 0 in places and not any(dissenters(study, partial(_lacks, name)) for name in absent):
            yield f"the pooled fit lacks {', '.join(absent)}, which sent no valid sums for any fit. {remedy}"
        else:
            yield (
                f"these fits lack {', '.join(absent)}: {_names([study.fits[at] for at in places])}. The sums came late "
                f"or were invalid, which another site's false sums can cause too. {remedy}"
            )


def of_rows(study: StudyRecord, *, is_linear: bool) -> Iterator[str]:
    """Each site states these figures about itself. So the notes name it, and advise nothing."""
    sites = study.sites
    for kind, cause in _OMITTED.items():
        if counts := {name: count for name, site in sites.items() if (count := getattr(site, kind))}:
            parts = (f"{count:,} of {_all_rows(sites[name]):,} at {name}" for name, count in counts.items())
            yield (
                f"the estimates lack {counted(sum(counts.values()), 'row')} {cause}: {', '.join(parts)}. Each site's "
                "own notes name the columns"
            )
    if not is_linear and (idle := [name for name, site in sites.items() if _has_one_outcome(site.cohort)]):
        yield f"the rows of {', '.join(idle)} add nothing to the estimates, because they all have the same outcome"


def of_gaps(study: StudyRecord, terms: Mapping[int, Term]) -> Iterator[str]:
    """Yields the notes on the terms that the pooled fit leaves open. `terms` are by the indices of the coefficients."""
    pooled, where = study.fits[0], " in the rows that count"

    def cause_of(index: int) -> tuple[Gap | None, tuple[str, ...]]:
        sites = dissenters(study, lambda fit: gap_in(fit, index) and has_term(study, fit, index, terms[index]))
        return pooled.gaps[index] if sites else weakest_gap(study, index), sites

    for (gap, sites), indices in _grouped((index for index in terms if gap_in(pooled, index)), cause_of):
        assert gap is not None
        cause, remedy = _CAUSES[gap]
        yield (
            f"there is no estimate for {terms_in_words([terms[index] for index in indices])}"
            f"{where * any(_all_rows(site) > site.cohort.rows for site in study.sites.values())}: {cause}. "
        ) + _advice(sites, remedy, "have the table checked there before you change the schema")


def of_safe_intervals(study: StudyRecord, terms: Mapping[int, Term]) -> Iterator[str]:
    """Yields why terms with a pooled estimate have no safe interval."""
    pooled = study.fits[0]

    def needed(index: int) -> tuple[str, ...]:
        return dissenters(study, lambda fit: fit.rows and not fit.gaps[index])

    estimated = (index for index in terms if pooled.rows and not pooled.gaps[index])
    for sites, indices in _grouped(filter(needed, estimated), needed):
        yield (
            f"there is no safe interval for {terms_in_words([terms[index] for index in indices])}, because there is no "
            f"estimate without {' or '.join(sites)}"
        )


def of_moves(terms: Sequence[TermJson], *, is_linear: bool) -> Iterator[str]:
    """Yields a note with the largest move of an estimate for each site that has one. The largest of all comes first."""
    moves = ((move_of(term, term["without"][site]), site, term) for term in terms for site in term["moves_without"])
    largest: dict[str, str] = {}
    for _, site, term in sorted(moves, key=lambda move: -move[0]):
        name = repr(term["term"]) + f" for {term['of']!r}" * any(other["of"] != term["of"] for other in terms)
        pooled, own = _told_apart(term, term["without"][site], is_linear=is_linear)
        largest.setdefault(site, f"without {site}, {name} goes from {pooled} to {own}")
    if largest:
        yield (
            f"leaving out one site moves an estimate by more than {MOVE_MIN} standard errors: "
            f"{'; '.join(largest.values())}. The sites may differ in their patients or their coding, or some sums may "
            "be false. Remedy: publish the estimates without each site too, which the HTML report lists"
        )


def of_errors(study: StudyRecord) -> Iterator[str]:
    """Each fit chooses its own kind of standard errors, so the pooled fit's choice changes no safe interval."""
    pooled = study.fits[0]
    if pooled.errors in _ERRORS:
        yield _ERRORS[pooled.errors]
    if pooled.rows and (sites := dissenters(study, lambda fit: not fit.rows or fit.errors == pooled.errors)):
        yield f"the fit without {' or '.join(sites)} has another kind of standard errors than the pooled fit"


def events_of(cohort: Cohort) -> int:
    target = cohort.columns[-1]
    return sum(target.counts[1:]) if target.counts else round(target.mean * cohort.rows)


def _all_rows(site: StudySite) -> int:
    return site.cohort.rows + site.withheld + site.incomplete + site.in_doubt


def _advice(sites: Sequence[str], remedy: str, check: str) -> str:
    """Returns the `remedy` if no site dissents. Otherwise it names the sites, and asks only for a `check` there."""
    if not sites:
        return f"Remedy: {remedy}"
    which = "one of these sites" if sites[1:] else "that site"
    return f"The fit without {' or '.join(sites)} does not show that, so the cause may lie at {which}. Remedy: {check}"


def _grouped[Item, Key: Hashable](
    items: Iterable[Item], key: Callable[[Item], Key]
) -> Iterable[tuple[Key, list[Item]]]:
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups.items()


def _told_apart(*estimates: EstimateJson, is_linear: bool) -> list[str]:
    """Returns the estimates, or their ratios, with three digits or as many as tell them apart."""
    values = np.array([one["estimate"] for one in estimates])
    with np.errstate(over="ignore"):
        values = values if is_linear else np.exp(values)
    digits = next((count for count in range(3, 17) if len({f"{one:.{count}g}" for one in values}) > 1), 3)
    return [f"{one:.{digits}g}" for one in values]


def _names(fits: Sequence[StudyFit]) -> str:
    return ", ".join("all sites" if fit.without is None else f"all but {fit.without}" for fit in fits)


def _is_unfinished(fit: StudyFit) -> bool:
    return not (fit.estimates or fit.outlying)


def _lacks(site: str, fit: StudyFit) -> bool:
    return bool(fit.estimates) and site not in fit.sites


def _has_one_outcome(cohort: Cohort) -> bool:
    counts = cohort.columns[-1].counts
    return bool(cohort.rows) and (max(counts) == cohort.rows if counts else not events_of(cohort))
