"""Writes the report's section on the ROC curves, with the AUC, the sensitivity and the specificity."""

from collections.abc import Iterator, Mapping, Sequence

from p2pnode.cli.inspect.markup import Html, gap, html_table, joined, section, tag
from p2pnode.cli.rendering.names import Names
from p2pnode.outputs.comparison import RocJson
from p2pnode.sitedata.study_table import ALL_SITES

_SIDE = 240
"""The length of each axis, in pixels."""

_COLOURS = 6
"""The style sheet has so many for the sites' curves."""


def curves(of_sites: Mapping[str, Sequence[RocJson]], names: Names, *, has_set: bool) -> Html:
    """Returns a plot and a table for each class that has a curve at any of these sites, or else nothing."""
    classes = [one for one in names.outcomes if any(roc["of"] == one for rocs in of_sites.values() for roc in rocs)]
    if not classes:
        return Html()
    parts = []
    for of in classes:
        found = {site: next((one for one in rocs if one["of"] == of), None) for site, rocs in of_sites.items()}
        head = ["test rows of", "cases", "AUC (95 % CI)", "cut-off", "sensitivity (95 % CI)", "specificity (95 % CI)"]
        table = html_table("roc", head, _rows(found, names))
        parts += [tag("h3", f"ROC curve of {names.outcome(of)}"), tag("div", _plot(found), table, class_="beside")]
    instead = "the section above has that figure" if has_set else "--leave-one-out measures that"
    note = (
        "A row counts as positive if its risk reaches the cut-off, which is 50 % or the mean predicted risk. "
        + "The AUC of all sites also gains from comparing patients of different sites. " * (ALL_SITES in of_sites)
    )
    return section(
        "roc",
        "How the model does at the sites that trained it",
        tag("p", f"These figures are of test rows. The model may do worse at a new site; {instead}."),
        *parts,
        tag("p", note.strip(), class_="note"),
        id="roc",
    )


def _style(place: int, site: str) -> str:
    return "all" if site == ALL_SITES else f"site{place % _COLOURS}"


def _rows(found: Mapping[str, RocJson | None], names: Names) -> Iterator[list[str]]:
    for place, (site, roc) in enumerate(found.items()):
        if roc is None:
            yield [names.site(site), "–", gap("a class is missing"), "–", "–", "–"]
            continue
        ends = " ({:.3f} to {:.3f})".format(*roc["interval"]) if roc["interval"] else ""
        label = joined(tag("i", class_=f"swatch {_style(place, site)}"), names.site(site))
        first = [label, f"{roc['cases']:,} of {roc['samples']:,}", f"{roc['auc']:.3f}{ends}"]
        for cut in roc["cut_offs"]:
            sensitivity = _share(cut["sensitivity"], cut["sensitivity_interval"])
            specificity = _share(cut["specificity"], cut["specificity_interval"])
            yield [*first, f"{100 * cut['risk']:.3g} %", sensitivity, specificity]
            first = [""] * len(first)


def _share(value: float, interval: Sequence[float]) -> str:
    return f"{100 * value:.0f} % ({100 * interval[0]:.0f} to {100 * interval[1]:.0f})"


def _plot(found: Mapping[str, RocJson | None]) -> Html:
    parts = [
        tag("path", d=f"M0 0V{_SIDE}H{_SIDE}", class_="frame"),
        tag("path", d=f"M0 {_SIDE}L{_SIDE} 0", class_="mean"),
    ]
    for tick in (0, 0.5, 1):
        parts.append(tag("text", f"{tick:g}", x=f"{tick * _SIDE:g}", y=f"{_SIDE + 16}"))
        parts.append(tag("text", f"{tick:g}", x="-14", y=f"{(1 - tick) * _SIDE + 4:g}"))
    parts.append(tag("text", "1 − specificity", x=f"{_SIDE // 2}", y=f"{_SIDE + 34}"))
    parts.append(tag("text", "sensitivity", transform=f"translate(-32 {_SIDE // 2}) rotate(-90)"))
    for place, (site, roc) in enumerate(found.items()):
        if roc is not None:
            points = " ".join(f"{x * _SIDE:.1f},{(1 - y) * _SIDE:.1f}" for x, y in roc["points"])
            parts.append(tag("polyline", points=points, class_=_style(place, site)))
    label = "Sensitivity against 1 − specificity; the table has the areas under the curves"
    box = f"-48 -8 {_SIDE + 60} {_SIDE + 50}"
    return tag("svg", *parts, viewBox=box, width=str(_SIDE + 60), role="img", aria_label=label)
