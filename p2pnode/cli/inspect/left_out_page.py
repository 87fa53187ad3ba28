"""Writes the report's sections on the runs that each leave one site out, as HTML and SVG that need no script.

The content is that of `left_out.of_homes`. Its figures are claims, so any of them may be missing or absurd.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from p2pnode.aggregation.trimming import trimmed_mean
from p2pnode.cli.inspect.forest import Axis
from p2pnode.cli.inspect.markup import Html, gap, html_table, joined, section, tag
from p2pnode.cli.rendering.left_out import confidence_interval, figure
from p2pnode.cli.rendering.names import Names
from p2pnode.outputs.left_out import LeftOutJson, LeftOutSiteJson, OverSitesJson, ValidationJson
from p2pnode.sitedata.wording import counted, listed

_DATA = {
    "all": "all its rows",
    "part": "its part of the training data",
    "test": "its test data",
    "common": "test data that all sites have",
    "personal": "its test data, with personal layers that it trained",
    "script": "the data of its script’s evaluate",
}

_STATES = {
    "not begun": "has not begun",
    "unfinished": "has not finished here",
    "missed": "was missed by this site",
    "deleted": "is deleted",
    "failed": "has failed here",
}

_METHODS = {
    "random effects": "The pooled estimate is that of a random-effects meta-analysis (DerSimonian–Laird), with the "
    "95 % confidence interval of the mean over such sites (Hartung–Knapp). A new site may lie outside it.",
    "mean": "The pooled estimate is the plain mean, because a meta-analysis needs two or more sites that all have an "
    "interval. Any interval is a 95 % confidence interval of that mean.",
}

_OUTLYING = 8
"""The axis omits a figure whose distance from the centre is more than so many times the usual one."""


def validation(content: LeftOutJson, names: Names) -> Html:
    """Returns the section with the forest plot."""
    measure, sites, summary = content["measure"], content["sites"], content["pooled"]
    scored = [site["validation"] for site in sites if site["validation"]]
    axis = _axis([one for one in scored if one["value"] is not None], summary, content["f"])
    kinds = {_data(one) for one in scored}
    further = {
        "scored on": len(kinds) > 1,
        "predicted, observed": any("predicted" in one["metrics"] for one in scored),
        "calibration slope": any("calibration slope" in one["metrics"] for one in scored),
    }

    def row(site: LeftOutSiteJson) -> list[str]:
        one = site["validation"]
        if one is None:
            why = "no score has come" if site["state"] == "finished" else f"its run {_STATES[site['state']]}"
            return [names.site(site["name"]), axis.row(), "–", gap(why), *["–"] * sum(further.values())]
        predicted, observed, slope = map(one["metrics"].get, ("predicted", "observed", "calibration slope"))
        cells = _data(one), f"{figure(predicted)}, {figure(observed)}", figure(slope, ".2f")
        return [
            names.site(site["name"]) + " (not shared)" * (not one["shared"]),
            axis.row(one["value"], one["interval"]),
            f"{one['samples']:,}" if one["samples"] else "–",
            gap(f"no {measure}") if one["value"] is None else _estimate(one),
            *(cell for cell, is_shown in zip(cells, further.values(), strict=True) if is_shown),
        ]

    ends = confidence_interval(summary)
    total: str = (
        gap("too few sites") if summary["value"] is None else figure(summary["value"]) + (ends and f" ({ends})")
    )
    if summary["value"] is not None and not ends:
        total = joined(total, " ", tag("small", "without an interval"))
    label = joined("pooled ", tag("small", f"{summary['method']} of {summary['sites']}"))
    diamond = axis.row(summary["value"], summary["interval"] if ends else None, "diamond")
    last = [label, diamond, "", total, *[""] * sum(further.values())]
    title = measure + " (95 % CI)" * any(one["interval"] for one in scored)
    head = ["site left out", axis.head(), "samples", title, *filter(further.get, further)]
    on = f" on {next(iter(kinds))}" if len(kinds) == 1 else ""
    return section(
        "left-out",
        "How the model does at a site that did not train it",
        *(tag("p", text, class_="state late") for text in _gaps(content, names)),
        tag(
            "p",
            f"The network trains once more without each site, and that site scores the result{on}. This is "
            "internal-external cross-validation.",
        ),
        html_table("left-out", head, [*map(row, sites), last], id="forest", class_="forest"),
        *(tag("p", text, class_="note") for text in _notes(content, names)),
        id="left-out",
    )


def _data(validation: ValidationJson) -> str:
    words = _DATA.get(validation["data"] or "", "data that it does not name")
    return words if validation["held_out"] else words.replace("its test data", "its training data")


def _gaps(content: LeftOutJson, names: Names) -> Iterator[str]:
    """Yields what the reader must know before the figures: which runs are missing, and whether a summary is."""
    without = ((f"the run without {names.site(one['name'])}", one) for one in content["sites"])
    runs = [("the main run", content["main"]), *without]
    if lacking := [f"{name} {_STATES[run['state']]}" for name, run in runs if run["state"] != "finished"]:
        yield f"This set of runs is incomplete: {'; '.join(lacking)}."
    if not content["shared"]:
        yield "This network shares no scores, so each site’s report has only its own figures."
    if (summary := content["pooled"])["value"] is None and content["f"]:
        yield (
            f"There is no pooled estimate. It needs the {content['measure']} of {summary['needed']} sites, so that "
            f"{counted(content['f'], 'liar')} cannot choose it, and has {summary['sites']}."
        )


def _notes(content: LeftOutJson, names: Names) -> Iterator[str]:
    measure, f, sites, summary = content["measure"], content["f"], content["sites"], content["pooled"]
    scored = {names.site(site["name"]): site["validation"] for site in sites if site["validation"]}
    if summary["value"] is not None and f:
        yield (
            f"Each figure is a signed claim, which nobody else can check. The pooled estimate is their mean without "
            f"{_extremes(f)}, and without weights. So it lies between figures of honest sites, whatever "
            f"{counted(f, 'site')} may claim. It has no confidence interval, because a false claim could narrow that."
        )
    elif summary["value"] is not None:
        yield f"{_METHODS[summary['method']]} The network has f = 0, so one false claim can move it anywhere."
    if any(one["interval"] for one in scored.values()):
        yield "A site’s interval covers the choice of its samples, but not the randomness of training."
    if any("predicted" in one["metrics"] for one in scored.values()):
        slope = ", and the slope is 1" * any("calibration slope" in one["metrics"] for one in scored.values())
        yield f"In a calibrated model, the mean prediction equals the observed mean{slope}."
    if which := [name for name, one in scored.items() if one["value"] is not None and not one["interval"]]:
        yield (
            f"No interval for {listed(which)}: there is no standard error for a perfect score, for an AUC with fewer "
            "than five rows of a class, and for the metric of a script or a task."
        )
    if which := [name for name, one in scored.items() if one["value"] is None]:
        yield f"No {measure} for {listed(which)}: the rows lack a class or an event, or the claim is no finite number."
    if which := [names.site(site["name"]) for site in sites if site["state"] == "finished" and not site["validation"]]:
        yield (
            f"No score has come from {listed(which)}. Such a site does not share its scores, has no evaluation, or "
            "missed the run’s last round. Its own report has any figure that it has measured."
        )
    if which := [name for name, one in scored.items() if not one["shared"]]:
        yield (
            f"The peers have not received the figure of {listed(which)}, so their pooled estimate lacks it. Check it "
            "before you pass this report on."
        )
    if any(one["data"] == "personal" for one in scored.values()):
        yield "A site trains its personal layers in every run, so only the other layers have not seen its data."
    if content["given_start"]:
        yield "All runs begin with the same initial weights. If a site’s data trained these, its figure is flattering."


def additions(content: LeftOutJson, names: Names) -> Html:
    """Returns the section on what each site adds for the others."""
    sites, f, measure = content["sites"], content["f"], content["compared_by"]
    members = [site["name"] for site in sites]

    def cell(site: LeftOutSiteJson, other: str) -> str:
        if (one := site["adds"]["sites"].get(other)) is None:
            return "" if other == site["name"] else "–"
        remarks = ", not shared" * (not one["shared"]) + ", on training data" * (not one["held_out"])
        both = tag("small", f"{figure(one['without'])} → {figure(one['with'])}{remarks}")
        return joined(_change(one["change"]), " ", both)

    def summary(of: OverSitesJson) -> str:
        if of["value"] is None:
            return gap(f"has {of['sites']} of {counted(of['needed'], 'site')}")
        return tag("strong", _change(of["value"]))

    rows = [
        [names.site(site["name"]), summary(site["adds"]["summary"]), *(cell(site, one) for one in members)]
        for site in sites
    ]
    sign = {True: " A positive change is a gain.", False: " A negative change is a gain.", None: ""}
    how = (
        f"The summary is the mean of the changes without {_extremes(f)}, so it lies between changes at honest sites. "
        f"It needs {sites[0]['adds']['summary']['needed']} other sites."
        if f
        else "The summary is the mean of the changes, weighted by samples if all sites state them."
    )
    return section(
        "adds",
        "What each site adds for the others",
        tag(
            "p",
            f"Each row shows how the {measure} changes at the other sites, from the run without this site to the main "
            f"run. A site scored both models on the same test data.{sign[content['higher_is_better']]}",
        ),
        html_table("adds", ["site", "summary", *(f"at {names.site(one)}" for one in members)], rows),
        tag(
            "p",
            f"{how} The changes have no intervals, and small ones may be the randomness of training. A dash means that "
            "one of the two scores is missing, or that the site’s number of test samples has changed.",
            class_="note",
        ),
        id="adds",
    )


def _axis(figures: Sequence[ValidationJson], summary: OverSitesJson, f: int) -> Axis:
    """Returns an axis that holds all figures, but for any that f liars could have put far from the others."""
    spans = np.array([one["interval"] or (one["value"],) * 2 for one in figures] or [(0.0, 1.0)], float)
    centre = trimmed_mean(spans, f).mean()
    distances = np.abs(spans - centre)
    usual = max(trimmed_mean(distances, f).max(), abs(centre) / 20)
    ends = [*spans[distances <= _OUTLYING * usual].tolist(), *(summary["interval"] or ())]
    return Axis.linear(ends + ([] if summary["value"] is None else [summary["value"]]), summary["value"])


def _extremes(f: int) -> str:
    return "the lowest and the highest" if f == 1 else f"the {f} lowest and the {f} highest"


def _estimate(one: ValidationJson) -> str:
    return figure(one["value"]) + (f" ({' to '.join(map(figure, one['interval']))})" if one["interval"] else "")


def _change(value: float) -> str:
    return format(value, "+z.4f" if value == 0 or 1e-4 <= abs(value) < 1e4 else "+.2g")
