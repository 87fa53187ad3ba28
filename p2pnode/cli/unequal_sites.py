"""Prints what a testnet found about unequal sites: each site's calibration, and weights that do not follow sizes."""

from collections.abc import Sequence

from p2pnode.outputs.joining import JoinedSiteJson
from p2pnode.outputs.summary import HonestNodeJson

_WEIGHT_CODES = ("run.weight-capped", "run.weights-slow-learning")


def calibration_lines(nodes: Sequence[HonestNodeJson], sites: Sequence[JoinedSiteJson] = ()) -> list[str]:
    """Returns a heading, and a line for each site that has measured its calibration. `sites` name their tables."""
    found = {node["name"]: one for node in nodes if (one := node.get("calibration"))}
    if not found:
        return []
    from p2pnode.sitedata.evaluation import measures  # it loads numpy

    of = next(iter(found.values()))["of"]
    form, width = measures.number_format(of), max(map(len, found))
    tables = {site["name"]: site["table"] for site in sites}
    lines = [f"calibration   the mean of {of} on each site's test rows"]
    for name, calibration in found.items():
        mean = calibration["overall"]
        line = f"{name:<{width}} {mean['predicted']:{form}} predicted, {mean['observed']:{form}} observed"
        if calibration["biased"]:
            line += ": too high" if mean["predicted"] > mean["observed"] else ": too low"
            line += f" for {tables[name]}" if tables.get(name) else ""
        lines.append(f"{'':<13} {line}")
    if any(calibration["biased"] for calibration in found.values()):
        lines.append(f"{'':<13} {measures.remedy(of)}")
    return lines


def weight_lines(nodes: Sequence[HonestNodeJson]) -> list[str]:
    """Returns one line with the first site's warning, if the weights of any sites do not follow their sizes."""
    warned = {
        node["name"]: finding["message"]
        for node in nodes
        for finding in node.get("findings") or ()
        if finding["code"] in _WEIGHT_CODES
    }
    if not warned:
        return []
    (name, message), *others = warned.items()
    likewise = f". Likewise {', '.join(other for other, _ in others)}" if others else ""
    return [f"weights       {name}: {message}{likewise}"]
