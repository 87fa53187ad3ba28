"""Puts a study's estimates into words and figures, for the terminal and for the report."""

import math
from collections.abc import Iterator, Sequence
from itertools import groupby

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from p2pnode.cli.console import fits
from p2pnode.cli.rendering.cells import figures_table
from p2pnode.cli.rendering.names import Names
from p2pnode.outputs.estimates import EstimateJson, EstimatesJson, SiteRowsJson, TermJson, side_of
from p2pnode.sitedata.wording import counted

MEASURES = {
    "linear": "difference",
    "logistic": "odds ratio",
    "multinomial": "odds ratio",
    "poisson": "rate ratio",
    "cox": "hazard ratio",
}
"""What each kind of regression estimates. All but the first are ratios."""

HOLDS = (
    "A finding holds if its interval excludes {null} on the same side in the pooled fit, and in every fit that lacks "
    "one site. One lying site cannot cause that, but two can. A fit without a site has fewer rows, so a finding may "
    "fail there although all sites are honest."
)

SAFE = (
    "The safe interval spans the intervals of all fits that lack one site. So if one site lies, it still contains that "
    "of the honest sites. A term has none if one of these fits has no estimate."
)

_SITES_NAMED = 4


def has_ratios(estimates: EstimatesJson) -> bool:
    return estimates["regression"] != "linear"


def by_outcome(estimates: EstimatesJson, names: Names) -> Iterator[tuple[str, list[TermJson]]]:
    """Yields the terms of each class, or all terms, with a title that says what they estimate."""
    order = list(dict.fromkeys(term["of"] for term in estimates["terms"]))
    first = next(iter(names.outcomes.values()), "the first class")
    for of, terms in groupby(sorted(estimates["terms"], key=lambda term: order.index(term["of"])), lambda t: t["of"]):
        title = f"Adjusted {MEASURES[estimates['regression']]}s {'of' if has_ratios(estimates) else 'in'} "
        yield title + names.outcome(of) + f", against {first}" * (estimates["regression"] == "multinomial"), list(terms)


def figures(estimate: EstimateJson, *, as_ratio: bool, units: float = 1) -> tuple[str, str]:
    """Returns the estimate and its interval for so many units of the column, with the digits that tell them apart."""
    if estimate["estimate"] is None or estimate["interval"] is None:
        return "–", "–"
    values = _as_shown([estimate["estimate"], *estimate["interval"]], as_ratio, units)
    value, low, high = (format(one, _form(one, values[2] - values[1], as_ratio=as_ratio)) for one in values)
    return value, f"{low} to {high}"


def safe_figures(term: TermJson, *, as_ratio: bool, units: float = 1) -> str:
    """Returns the safe interval. It has the digits of the fits that give its ends, so a far end blurs no near one."""
    if (safe := term["safe_interval"]) is None:
        return "–"
    intervals = (one["interval"] or () for one in term["without"].values())
    outermost = (_as_shown(ends, as_ratio, units) for ends in intervals if {*ends} & {*safe})
    width = min(high - low for low, high in outermost)
    return " to ".join(format(end, _form(end, width, as_ratio=as_ratio)) for end in _as_shown(safe, as_ratio, units))


def _as_shown(values: Sequence[float], as_ratio: bool, units: float) -> list[float]:
    scaled = [units * value for value in values]
    return [math.exp(value) if value < 700 else math.inf for value in scaled] if as_ratio else scaled


def _form(value: float, width: float, *, as_ratio: bool) -> str:
    """The interval's width gets two digits. A ratio has at least two decimals, and two digits of its own."""
    size = abs(value) if as_ratio else max(abs(value), width)
    if not 0 < width < math.inf or not size:
        return ".3g"
    decimals = 1 - math.floor(math.log10(width))
    if not 1e-4 <= size < 1e6 or decimals > 12:
        return f".{min(max(decimals + math.floor(math.log10(size)), 1), 15)}e"
    if as_ratio:
        decimals = max(decimals, 2 if size < 100 else 0, 1 - math.floor(math.log10(size)))
    return f"z.{max(decimals, 0)}f"


def p_value(estimate: EstimateJson) -> str:
    value = estimate["p_value"]
    return "–" if value is None else "<0.001" if value < 0.001 else f"{value:.3f}"


def fails_without(term: TermJson) -> list[str]:
    """Returns the sites without which the fit lacks the pooled finding."""
    return [site for site, one in term["without"].items() if side_of(term) and side_of(one) != side_of(term)]


def appears_without(term: TermJson) -> list[str]:
    """Returns the sites without which the fit has a finding that the pooled fit lacks, such as the opposite one."""
    return [site for site, one in term["without"].items() if side_of(one) not in (0, side_of(term))]


def named(sites: Sequence[str], term: TermJson, names: Names) -> str:
    """Returns the words for these sites that follow `without`."""
    if len(sites) == len(term["without"]) > 1:
        return "any one site"
    more = f" or {counted(len(sites) - _SITES_NAMED, 'other')}" if sites[_SITES_NAMED:] else ""
    return " or ".join(map(names.site, sites[:_SITES_NAMED])) + more


def verdict(term: TermJson, names: Names) -> tuple[str, str]:
    """Returns whether the finding holds, or a dash if there is none, and the sites on which it or its size depends."""
    appears = appears_without(term)
    parts = {
        "fails": [site for site in fails_without(term) if site not in appears],
        "reverses" if side_of(term) else "appears": appears,
        "moves": term["moves_without"],
    }
    answer = "yes" if term["holds"] else "no" if side_of(term) else "–"
    return answer, "; ".join(f"{verb} without {named(sites, term, names)}" for verb, sites in parts.items() if sites)


def site_rows(estimates: EstimatesJson, names: Names) -> tuple[list[str], list[list[str]]]:
    """Returns the head and the lines of a table of each site's rows. It has only the columns that say something."""
    sites = estimates["sites"]
    time = "follow-up" if estimates["regression"] == "cox" else "exposure"
    columns: dict[str, Sequence[float | str | None]] = {
        "rows": [site["rows"] for site in sites],
        "patients": [site["patients"] for site in sites if any(one["patients"] != one["rows"] for one in sites)],
        "events": [site["events"] for site in sites if estimates["regression"] != "multinomial"],
        f"total {time}": [site["time_at_risk"] for site in sites],
        f"mean {time}": [mean_time(site) for site in sites],
        "incomplete": [site["incomplete"] for site in sites if sites[-1]["incomplete"]],
        "in doubt": [site["in_doubt"] for site in sites if sites[-1]["in_doubt"]],
        "rows withheld": [site["withheld"] for site in sites if any(one["withheld"] for one in sites)],
    }
    shown = {name: cells for name, cells in columns.items() if any(cell is not None for cell in cells)}
    lines = zip((names.site_and_node(site["site"]) for site in sites), *shown.values(), strict=True)
    return ["site", *shown], [[amount(cell) for cell in line] for line in lines]


def mean_time(site: SiteRowsJson) -> float | None:
    """Returns the time at risk for each patient."""
    return site["time_at_risk"] / site["patients"] if site["time_at_risk"] is not None and site["patients"] else None


def amount(value: float | str | None) -> str:
    """Formats a count or a time. A text in its place says why it is missing."""
    if value is None or isinstance(value, str):
        return value or "–"
    return f"{value:,.0f}" if 1000 <= value < 1e15 else f"{value:.4g}"


def estimate_tables(estimates: EstimatesJson, names: Names, width: int) -> Group:
    """Returns the terms and the sites' rows, for a terminal of `width` columns. The caller prints the notes."""
    parts: list[RenderableType] = []
    for title, terms in by_outcome(estimates, names):
        parts += [Text(f"{title}:", "bold"), *_terms(estimates, terms, names, width), Text()]
    legend = f"SE is the standard error of the logarithm of the {MEASURES[estimates['regression']]}. "
    sites = figures_table(*site_rows(estimates, names))
    holds = HOLDS.format(null=int(has_ratios(estimates)))
    return Group(*parts, Text(f"{legend * has_ratios(estimates)}{SAFE} {holds}"), "", sites)


def _terms(estimates: EstimatesJson, terms: Sequence[TermJson], names: Names, width: int) -> list[RenderableType]:
    """If one table would be too wide, the safe intervals and the verdicts get a second one."""
    lines, remarks = [], list[Text]()
    for term in terms:
        value, interval = figures(term, as_ratio=has_ratios(estimates))
        error = "–" if term["standard_error"] is None else f"{term['standard_error']:#.3g}".rstrip(".")
        answer, sites = verdict(term, names)
        safe = safe_figures(term, as_ratio=has_ratios(estimates))
        lines.append([term["term"], value, error, term["gap"] or interval, p_value(term), safe, answer])
        remarks += [Text(f"{term['term']}: {sites}")] * bool(sites)
    head = "term", MEASURES[estimates["regression"]], "SE", "95% CI", "p", "safe interval", "holds"

    def part(start: int, end: int) -> Table:
        return figures_table([head[0], *head[start:end]], ([line[0], *line[start:end]] for line in lines))

    tables: list[RenderableType] = [whole] if fits(whole := part(1, 7), width) else [part(1, 5), Text(), part(5, 7)]
    return [*tables, *[Text()] * bool(remarks), *remarks]
