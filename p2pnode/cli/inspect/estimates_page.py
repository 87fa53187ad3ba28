"""Writes the report's sections on a study's estimates: the forest plot, and the rows on which it rests.

A lying site can move a pooled estimate anywhere, so any figure may be absurd.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import median_high, median_low

from p2pnode.cli.inspect.forest import Axis
from p2pnode.cli.inspect.markup import Html, gap, html_table, joined, section, sentence, tag
from p2pnode.cli.rendering import estimates as words
from p2pnode.cli.rendering.names import Names
from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.outputs.estimates import MOVE_MIN, EstimateJson, EstimatesJson, TermJson
from p2pnode.outputs.study import QuantityJson
from p2pnode.sitedata.study_table import lower_of_two_values
from p2pnode.sitedata.wording import counted

_GAPS = {
    "no contrast": "no site can compare it",
    "collinear": "it follows from other terms",
    "separation": "it separates the outcomes",
    "no fit": "the fit has no result",
}

_ROWS_UNDER_ONE_AXIS = 25

_LOGARITHM_MAX = math.log(1000)
"""An axis of ratios ends at 1,000 and at its inverse."""

_DIFFERENCE_MAX = 1e100


def forest(estimates: EstimatesJson, schema: DataSchema, names: Names) -> Html:
    """Returns the section with a forest plot for each class, or with one for any other target."""
    as_ratio, units, labels = words.has_ratios(estimates), _units(estimates, schema), _labels(estimates, schema)
    axis, measure = _axis(estimates, units), words.MEASURES[estimates["regression"]]

    def row(term: TermJson) -> list[str]:
        step, (answer, sites) = units.get(term["term"], 1), words.verdict(term, names)
        label = labels.get(term["term"], term["term"])
        if step != 1 and (term["interval"] or term["safe_interval"]):
            label = f"{term['column']}, per {step:{',.0f' if 1 < step < 1e9 else 'g'}} units"
        holds = tag("strong", answer) if term["holds"] else joined(answer)
        if sites:
            holds = gap(f"no finding; an effect {sites}") if answer == "–" else joined(holds, f"; it {sites}")
        safe = words.safe_figures(term, as_ratio=as_ratio, units=step)
        band = [step * end for end in term["safe_interval"] or ()]
        if term["estimate"] is None:
            why = gap(_why_no_estimate(term, names))
            return [label, axis.row(band=band), why, "–", safe, holds] if band else [label, why, "–", "–", safe, holds]
        ends = [step * end for end in term["interval"] or ()]
        picture = axis.row(step * term["estimate"], ends, "mark" if term["holds"] else "open mark", band)
        figures: str = _with_interval(term, as_ratio, step)
        if step != 1:
            figures = joined(figures, " ", tag("small", f"per unit {_with_interval(term, as_ratio, 1)}"))
        return [label, picture, figures, words.p_value(term), safe, holds]

    def rows(terms: Sequence[TermJson]) -> Iterator[list[str]]:
        for place, term in enumerate(terms):
            if place and not place % _ROWS_UNDER_ONE_AXIS and len(terms) - place > 5:
                yield ["", axis.head(), "", "", "", ""]
            yield row(term)

    head = ["term", axis.head(), f"{measure} (95 % CI)", "p", "safe interval", "holds without any one site?"]
    plots = (
        joined(tag("h3", title), html_table("estimates", head, rows(terms), class_="forest"))
        for title, terms in words.by_outcome(estimates, names)
    )
    legend = [
        "Each estimate is adjusted for all other terms and for the site.",
        "The axis is logarithmic." * as_ratio,
        "A filled square is a finding that holds, and a pale band is a safe interval.",
        words.SAFE,
        words.HOLDS.format(null=int(as_ratio)),
        "An effect that only appears without a site is no finding of the study.",
        "A term “missing” compares an empty cell with the mean of the known numbers, or with the first category."
        * any(" missing, against " in term["term"] for term in estimates["terms"]),
        "Some numbers are drawn for a larger or smaller step than one unit, so that all fit one axis." * bool(units),
    ]
    return section(
        "estimates",
        "The study’s estimates",
        *plots,
        tag("p", " ".join(filter(None, legend)), class_="note"),
        *(tag("p", sentence(note), class_="remark") for note in estimates["notes"]),
        _without_each_site(estimates, labels, names),
        id="estimates",
    )


def missing(reason: str) -> Html:
    """Returns the section that stands in for the forest plot in a run on tables without estimates."""
    return section("estimates", "The study’s estimates", tag("p", sentence(reason)), id="estimates")


def headline(estimates: EstimatesJson) -> str:
    """Returns a sentence on the size of the study and on its findings."""
    pooled, terms = estimates["fits"][0], estimates["terms"]
    if not pooled["converged"]:
        return "The pooled fit has no result, so no term has an estimate."
    size = f"{counted(pooled['rows'], 'row')} of {counted(len(pooled['sites']), 'site')}"
    if withheld := estimates["sites"][-1]["withheld"]:
        size += f", which withheld {withheld:,} more"
    holding = f"{sum(term['holds'] for term in terms):,} of {counted(len(terms), 'term')}"
    moved = sum(bool(term["moves_without"]) for term in terms)
    moves = f" Leaving out one site moves {counted(moved, 'estimate')} by more than {MOVE_MIN} standard errors."
    return f"The estimates rest on {size}. A finding holds without any one site for {holding}.{moves * bool(moved)}"


def rows_of_sites(estimates: EstimatesJson, names: Names) -> Html:
    """Returns the section with each site's rows, events and time at risk."""
    table = html_table("fitted", *words.site_rows(estimates, names))
    return section("fitted", "The rows in the estimates", table, id="fitted")


def _without_each_site(estimates: EstimatesJson, labels: Mapping[str, str], names: Names) -> Html:
    sites, as_ratio = [fit["without"] for fit in estimates["fits"] if fit["without"]], words.has_ratios(estimates)

    def cell(one: EstimateJson | None) -> str:
        return "–" if one is None else gap(one["gap"]) if one["gap"] else _with_interval(one, as_ratio, 1)

    def rows(terms: Sequence[TermJson]) -> Iterator[list[str]]:
        for term in terms:
            yield [labels.get(term["term"], term["term"]), *map(cell, (term, *map(term["without"].get, sites)))]

    head = ["term", "all sites", *(f"without {names.site(site)}" for site in sites)]
    tables = (
        joined(tag("h3", title), html_table("estimates", head, rows(terms)))
        for title, terms in words.by_outcome(estimates, names)
    )
    return tag("details", tag("summary", "The estimates without each site"), *tables) if sites else Html()


def _why_no_estimate(term: TermJson, names: Names) -> str:
    """One site can give the pooled fit any gap. So the cause is stated only if no other fit has an estimate."""
    if sites := [site for site, one in term["without"].items() if one["gap"] is None]:
        return f"no estimate, except without {words.named(sites, term, names)}"
    return f"no estimate: {_GAPS[term['gap'] or 'no fit']}"


def _with_interval(estimate: EstimateJson, as_ratio: bool, units: float) -> str:
    return "{} ({})".format(*words.figures(estimate, as_ratio=as_ratio, units=units))


def _labels(estimates: EstimatesJson, schema: DataSchema) -> dict[str, str]:
    """Returns plainer names for the terms of numbers that have only two values."""
    found = {}
    for column in (column for column in schema.columns if not column.classes):
        name = column.name
        if (low := lower_of_two_values(_figures_of(column, estimates))) is not None:
            found[f"{name}, per unit"] = f"{name} = {low + 1}, against {low}"
    return found


def _figures_of(column: Column, estimates: EstimatesJson) -> list[QuantityJson]:
    stated = (site["columns"].get(column.name) for site in estimates["sites"])
    return [one for one in stated if one is not None and "mean" in one]


def _units(estimates: EstimatesJson, schema: DataSchema) -> dict[str, float]:
    """Returns the number of units for which a term is drawn, where that is not 1. So all terms fit one axis."""
    found = {}
    for column in schema.columns:
        numbers = _figures_of(column, estimates)
        deviations = [sd for one in numbers if not isinstance(sd := one["population_sd"], str) and sd > 0]
        if deviations and not column.codes and lower_of_two_values(numbers) is None:
            found[f"{column.name}, per unit"] = 10.0 ** round(math.log10(median_low(deviations)))
    return {term: units for term, units in found.items() if units != 1}


def _axis(estimates: EstimatesJson, units: Mapping[str, float]) -> Axis:
    """The axis holds all estimates and the usual interval. A far wider interval ends in an arrow."""
    as_ratio, points, ends = words.has_ratios(estimates), [0.0], [0.0]
    for term in estimates["terms"]:
        ends += (units.get(term["term"], 1) * end for end in term["safe_interval"] or ())
        if term["estimate"] is not None:
            points.append(units.get(term["term"], 1) * term["estimate"])
            ends += (units.get(term["term"], 1) * end for end in term["interval"] or ())
    reach = 2 * max(*map(abs, points), median_high(map(abs, ends))) or 1
    reach = min(reach, _LOGARITHM_MAX if as_ratio else _DIFFERENCE_MAX)
    shown = [min(max(value, -reach), reach) for value in (*points, *ends)]
    return Axis.of_ratios(shown) if as_ratio else Axis.linear(shown if any(shown) else [-1, 1], 0)
