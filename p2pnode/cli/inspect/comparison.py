"""The terminal's answer to "was it worth joining?": measures, calibration and coefficients."""

import math
from collections.abc import Iterator, Sequence
from typing import Literal, get_args

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from p2pnode.cli.console import fits
from p2pnode.cli.rendering.cells import figures_table
from p2pnode.cli.rendering.names import Names
from p2pnode.outputs.comparison import CoefficientJson, ComparisonJson, DifferenceJson, ModelKind
from p2pnode.outputs.joining import AllRowsJson, JoinedSiteJson, JoiningJson, MeasureOnAllRowsJson
from p2pnode.outputs.summary import HonestNodeJson
from p2pnode.sitedata.evaluation.comparison import REFERENCE, format_of

_ANSWERS = {"helped": ("yes", "green"), "hurt": ("no, it hurt", "red"), "unclear": ("not measurably", "yellow")}
_CHANGE_FORMS = {"accuracy": ("+.0%", "+.2%"), **dict.fromkeys(("AUC", "C-index"), ("+.3f", "+.5f"))}
_GUESSES = {"accuracy": "commonest class", "deviance": "mean rate"}
_RATIOS: tuple[Literal["odds_ratio", "hazard_ratio", "rate_ratio"], ...] = "odds_ratio", "hazard_ratio", "rate_ratio"
_CODES: dict[Literal["missing", "zero"], str] = {"missing": "a missing value", "zero": "0"}
_KINDS: tuple[ModelKind, ...] = get_args(ModelKind)


def _shown(measure: str, *values: float | None) -> list[str]:
    return ["–" if value is None else format(value, format_of(measure)) for value in values]


def change_interval(measure: str, ends: Sequence[float]) -> str:
    """Returns the interval of a measure's change as text, with more digits if both ends would be shown as zero."""
    for form in _CHANGE_FORMS.get(measure, ("+.2g",)):
        shown = [format(end, form) for end in ends]
        if not any(ends) or any(float(end.rstrip("%")) for end in shown):
            break
    return " to ".join(shown)


def _table(*head: str) -> Table:
    return figures_table(head, no_wrap=True)


def _answer(comparison: ComparisonJson) -> Text:
    """Names the Brier score if that decided, since the row has only the interval of the AUC or the accuracy."""
    answer, colour = _ANSWERS[verdict := comparison["verdict"]]
    measures = comparison.get("measures", {})
    low, high = (measures["AUC"]["interval"] if "AUC" in measures else None) or (0, 0)
    if verdict != "unclear" and "Brier score" in measures and low <= 0 <= high:
        answer = f"{answer.partition(',')[0]}, by Brier"
    return Text(answer, colour)


def joining(worth: JoiningJson, width: int, names: Names | None = None) -> Group:
    """The entry `joining` of a testnet's summary, for a terminal of `width` columns."""
    sites, everyone = worth["sites"], worth["all"]
    # A site whose test rows are of one class has no AUC.
    measure = "AUC" if any("AUC" in site["comparison"].get("measures", {}) for site in sites) else worth["measure"]
    title = Text(f"\nWas it worth joining? {measure[0].upper()}{measure[1:]} on each site's own test data:", "bold")
    parts: list[RenderableType] = [title, _of_sites(sites, measure, [site["table"] or site["name"] for site in sites])]
    if names is not None and not fits(parts[-1], width):
        parts[-1] = _of_sites(sites, measure, [names.site_and_node(site["name"]) for site in sites])
    if not fits(parts[-1], width):  # the files' names would break
        parts[-1] = _of_sites(sites, measure, [site["name"] for site in sites])
        parts += [Text(f"{site['name']} has {site['table']}") for site in sites if site["table"]]
    if everyone is None:
        return Group(*parts, Text())
    if "Brier score" in everyone.get("measures", {}):
        parts.append(Text("The answer rests on the AUC and the Brier score, the mean squared error of the risks."))
    parts += _on_all_rows(everyone, sites, worth["measure"])
    return Group(*parts, *(Text.assemble(("advice ", "yellow"), line) for line in everyone.get("advice", ())), Text())


def choices(nodes: Sequence[HonestNodeJson]) -> Group:
    """Shows each site's three models, and which it should take. It is empty unless a site has trained alone."""
    found = {node["name"]: choice for node in nodes if (choice := node.get("choice"))}
    scores = {name: {one["model"]: one["score"] for one in choice["models"]} for name, choice in found.items()}
    if not any("alone" in each for each in scores.values()):
        return Group()
    table = _table("site", "measure", *_KINDS, "take")
    for name, choice in found.items():
        figures = _shown(choice["measure"], *(scores[name].get(kind) for kind in _KINDS))
        table.add_row(Text(name), choice["measure"], *figures, choice["take"])
    title = Text("Which model should each site take? `tuned` is the joint one after a short training at home:", "bold")
    return Group(title, table, Text())


def _of_sites(sites: Sequence[JoinedSiteJson], measure: str, names: Sequence[str]) -> Table:
    table = _table("site", "tests", "alone", "joined", "pooled", "change (95%)")
    table.add_column("helped?", no_wrap=True)
    for site, name in zip(sites, names, strict=True):
        comparison = site["comparison"]
        one: DifferenceJson | None = comparison["overall"]
        pooled = site["pooled"]
        if measure == "AUC":
            one, pooled = comparison["measures"].get(measure), site.get("pooled_measures", {}).get(measure)
        alone, joined, interval = (one["alone"], one["joined"], one["interval"]) if one else (None, None, None)
        table.add_row(
            Text(name),
            f"{comparison['overall']['samples']:,}",
            *_shown(measure, alone, joined, pooled),
            change_interval(measure, interval or ()),
            _answer(comparison),
        )
    return table


def _on_all_rows(everyone: AllRowsJson, sites: Sequence[JoinedSiteJson], main: str) -> Iterator[RenderableType]:
    yield Text(f"\nOn all {everyone['samples']:,} test rows:", "bold")
    table = _table("measure", "joined", "95% CI", "pooled", "alone")
    alone = [site["alone_on_all"] for site in sites]
    value, interval = everyone["joined"], everyone.get("interval")
    of_main = MeasureOnAllRowsJson(joined=value, interval=interval, pooled=everyone["pooled"], alone=alone)
    rows = everyone.get("measures", {}) | {main: of_main}
    for name, one in rows.items():
        joined, pooled, least, most = _shown(name, one["joined"], one["pooled"], min(one["alone"]), max(one["alone"]))
        table.add_row(name, joined, " to ".join(_shown(name, *one.get("interval") or ())), pooled, f"{least} to {most}")
    yield table
    if main == "C-index":
        yield Text("The C-index compares patients of the same site. It is 0.5 for guessing, and 1 at best.")
    if calibration := everyone.get("calibration"):
        (guess,) = _shown(main, everyone["guessing"])
        yield Text(f"Always guessing the {_GUESSES.get(main, 'median')} has the {main} {guess}.")
        predicted, observed = _shown(main, calibration["overall"]["predicted"], calibration["overall"]["observed"])
        slope = "" if calibration["slope"] is None else f"; slope {calibration['slope']:.2f}"
        yield Text(f"Calibration of {calibration['of']}: {predicted} predicted, {observed} observed{slope}.")
    if models := everyone.get("models"):
        yield Text("Pooled, the linear model has the {measure} {linear:.3f}, and the MLP {mlp:.3f}.".format(**models))


def coefficient_table(terms: Sequence[CoefficientJson], unit: str | None) -> Group:
    """Shows entries of the form of `Coefficient`, and what `predict` does to the cells before it applies them."""
    digits = _digits(terms)
    kind = next((key for key in _RATIOS if any(term.get(key) is not None for term in terms)), None)
    table = _table("term", unit or "coefficient", *([kind.replace("_", " ")] if kind else []))
    if has_gaps := any(term.get("undetermined") for term in terms):
        table.add_column()
    for term in terms:
        if unit == "log-odds" and term["term"] == "intercept":
            table.add_row(Text(f"class {term['of']}, against the first class", "italic"))
        ratio = ["" if term[kind] is None else f"{term[kind]:.4g}"] if kind else []
        gap = ["no estimate" if term.get("undetermined") else ""] * has_gaps
        table.add_row(Text(term["term"]), f"{term['value']:+.{digits}g}", *ratio, *gap)
    reference = [Text(f"The intercept only sets the reference: {REFERENCE}.")] if unit == "log-hazard" else []
    return Group(table, *reference, *_preparation(terms, digits))


def _digits(terms: Sequence[CoefficientJson]) -> int:
    """The significant digits that reproduce the predictions.

    A column that lies far from 0, such as a year, needs more of them, because its term and the intercept cancel.
    """
    bounds = [clip for term in terms if (clip := term.get("clip"))]
    offset = max((abs(low + high) / (high - low) for low, high in bounds if high > low), default=1)
    return 6 + int(math.log10(max(offset, 1)))


def _preparation(terms: Sequence[CoefficientJson], digits: int) -> Iterator[RenderableType]:
    """The clipping bounds, the fill values and the codes. The results of earlier releases have none."""
    if numbers := {term["column"]: (*clip, term["fill"]) for term in terms if (clip := term.get("clip"))}:
        yield Text("\nTo predict, clip each number to these bounds, and fill in each missing one:")
        table = _table("column", "clip below", "clip above", "fill with")
        for column, values in numbers.items():
            table.add_row(Text(column or ""), *(f"{value:.{digits}g}" for value in values))
        yield table
    if any(term.get("column") for term in terms):
        yield Text("A missing value also adds its column's term 'missing', if there is one.")
    if any(" missing, against " in term["term"] for term in terms if term.get("column") in numbers):
        yield Text("'missing, against X' compares an empty cell with a cell that has the value X.")
    estimated = (term for term in terms if term.get("column") and not term.get("undetermined"))
    has_ratios = {any(term.get(key) is not None for key in _RATIOS) for term in estimated}
    if has_ratios == {True, False}:
        yield Text("A term 'missing' without a ratio is no estimate. It only says how `predict` treats an empty cell.")
    for key, meaning in _CODES.items():
        for column, codes in {term["column"]: term[key] for term in terms if term.get(key)}.items():
            texts = " or ".join(repr(code) if code else "an empty cell" for code in codes)
            yield Text(f"In {column}, {texts} means {meaning}.")
