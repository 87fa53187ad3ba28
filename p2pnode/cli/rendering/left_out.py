"""Says how a model does at a site that did not train it, in the terminal and at the top of a report."""

from collections.abc import Mapping

from rich.console import Group
from rich.text import Text

from p2pnode.cli.rendering.cells import figures_table
from p2pnode.cli.rendering.names import Names
from p2pnode.node.final_weights.preferred_words import by_model, caution, comparison, likewise
from p2pnode.outputs.left_out import LeftOutJson, OverSitesJson
from p2pnode.outputs.preferred import PreferredJson


def figure(value: float | None, form: str = ".3f") -> str:
    """Very small and very large numbers get significant digits in place of decimals."""
    return "–" if value is None else format(value, form if value == 0 or 0.01 <= abs(value) < 1e4 else ".3g")


def confidence_interval(summary: OverSitesJson) -> str:
    """Returns the ends as text, or nothing. The ends of a trimmed mean are no confidence interval."""
    return "" if summary["method"] == "trimmed mean" else " to ".join(map(figure, summary["interval"] or ()))


def expectation(content: LeftOutJson) -> str:
    """Returns the pooled figure and the range of the sites as sentences, or nothing if there is no pooled figure."""
    summary = content["pooled"]
    if summary["value"] is None:
        return ""
    values = [one["value"] for site in content["sites"] if (one := site["validation"]) and one["value"] is not None]
    ends = confidence_interval(summary)
    text = f"At a site that did not train the model, expect the {content['measure']} to be about "
    text += figure(summary["value"]) + (ends and f" (95 % CI {ends})") + "."
    if len(values) > 1:
        text += f" It ranges from {figure(min(values))} to {figure(max(values))} at the {len(values)} sites left out."
    return text


def preferred_lines(by_site: Mapping[str, PreferredJson]) -> Text:
    """Returns the lines with which a testnet's summary begins. Each preferred model has the figures of one site."""
    lines = Text()
    for sites in by_model(by_site):
        site, found = next(iter(sites.items()))
        lines.append(f"better model  {comparison(found, site)}{likewise(sites)}\n", "bold yellow")
        lines.append(f"              {caution(found, site)}\nexport it     {found['export']}\n")
    return lines


def new_site_table(content: LeftOutJson, names: Names) -> Group:
    """Returns each site's score of the model without it, and their summary."""
    measure = content["measure"]
    table = figures_table(["site left out", "samples", measure, "95% CI"])
    for site in content["sites"]:
        cells = ["–"] * 3
        if one := site["validation"]:
            ends = " to ".join(map(figure, one["interval"] or ()))
            cells = [f"{one['samples']:,}" if one["samples"] else "–", figure(one["value"]), ends or "–"]
        table.add_row(Text(names.site_and_node(site["name"])), *cells)
    lacking = f"Too few sites have the {measure} for a pooled figure."
    title = Text("How does the model do at a site that did not train it?", "bold")
    return Group(title, table, Text(expectation(content) or lacking), Text())
