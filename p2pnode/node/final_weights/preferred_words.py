"""Says that a site's test data prefer a model of the set. The log, the testnet's summary and the report share this."""

from collections.abc import Collection, Mapping

from p2pnode.outputs.preferred import PreferredJson
from p2pnode.sitedata.evaluation.comparison import format_of

_OTHERS = {
    "agree": "The other sites' scores agree",
    "disagree": "The other sites' scores do not agree",
    "unclear": "The other sites' scores give no clear answer",
}


def by_model(by_site: Mapping[str, PreferredJson]) -> list[dict[str, PreferredJson]]:
    """Groups the sites that prefer the same model. The largest group comes first."""
    groups: dict[str, dict[str, PreferredJson]] = {}
    for site, found in by_site.items():
        groups.setdefault(found["without"], {})[site] = found
    return sorted(groups.values(), key=len, reverse=True)


def likewise(sites: Collection[str]) -> str:
    """Returns a sentence that names all but the first of these sites, or no text."""
    return f" Likewise {', '.join([*sites][1:])}." if len(sites) > 1 else ""


def comparison(found: PreferredJson, site: str) -> str:
    """Returns the sentences with both scores and the other sites' answer."""
    form, samples = format_of(found["measure"]), found["samples"]
    without = "its own training data" if found["without"] == site else found["without"]
    main = "no finite value" if found["main_score"] is None else format(found["main_score"], form)
    figures = f"{found['measure']} {found['score']:{form}} against {main}"
    if found["accuracy"] is not None and found["main_accuracy"] is not None:
        figures = f"accuracy {found['accuracy']:.1%} against {found['main_accuracy']:.1%}, {figures}"
    data = f"{samples:,} test samples" if samples else "test data"
    text = f"The {data} of {site} prefer the model without {without} to the main one: {figures}. "
    if found["interval"] is None and found["main_score"] is not None:
        text += "The gain is large, but these scores cannot rule out chance. "
    if not found["others_compared"]:
        return f"{text}No other site has shared comparable scores."
    better = f"that model is better at {found['others_better']} of {found['others_compared']}"
    return f"{text}{_OTHERS[found['others']]}: {better}."


def caution(found: PreferredJson, site: str) -> str:
    """Returns the sentences that say what the comparison does not show, and that nothing was chosen."""
    if found["without"] == site:
        cause = f"The training data of {site} may be faulty, or unlike its test data."
    else:
        cause = f"This proves no fault of {found['without']}, whose data may only differ."
    return f"{cause} An attacker may have trained the other model too. The main model remains the network's model."


def verdict(found: PreferredJson, site: str) -> str:
    """Returns all of this as the text of a verdict, with the command as its remedy."""
    return f"{comparison(found, site)} {caution(found, site)} Remedy: to use the other one, run `{found['export']}`"
