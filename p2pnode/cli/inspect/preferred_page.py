"""Opens a report with the models of a set that the sites' own test data prefer."""

from collections.abc import Mapping

from p2pnode.cli.inspect.markup import Html, joined, tag
from p2pnode.cli.rendering.names import Names
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.node.final_weights.preferred_model import export_command, preferred_model
from p2pnode.node.final_weights.preferred_words import by_model, caution, comparison, likewise
from p2pnode.outputs.preferred import PreferredJson


def of_homes(homes: Mapping[str, Home], genesis: Genesis | None) -> dict[str, PreferredJson]:
    """Returns the preferred model of each site that has one. A report names no folder, so a command has only the home.

    Raises:
        ConfigError: if an index of runs is damaged.
    """
    return {
        site: {**found, "export": export_command(home.path.resolve().name, found["without"], found["run"])}
        for site, home in homes.items()
        if genesis is not None and (found := preferred_model(home, genesis)) is not None
    }


def notice(by_site: Mapping[str, PreferredJson], names: Names) -> Html:
    """Returns a box for each preferred model. It has the figures and the command of the first site that prefers it."""
    boxes = []
    for sites in by_model(by_site):
        site, first = next(iter(sites.items()))
        where = names.site_and_node(site) if len(sites) == 1 else f"{len(sites)} sites"
        heading = f"The model without {names.site_and_node(first['without'])} does better at {where}"
        remedy = f" To use the other one, run this in the folder that contains the home of {site}: "
        box = (
            tag("h2", heading),
            tag("p", comparison(first, site), likewise(sites)),
            tag("p", caution(first, site), remedy, tag("code", first["export"])),
        )
        boxes.append(tag("article", *box, class_="preferred late"))
    return joined(*boxes)
