"""Prints the scores of a network's common model."""

from collections.abc import Sequence

from p2pnode.cli.console import print_status
from p2pnode.outputs.preferred import VERDICT_CODE
from p2pnode.outputs.scores import ScoresJson
from p2pnode.outputs.summary import HonestNodeJson
from p2pnode.sitedata.wording import counted, listed


def lines(scores: ScoresJson | None) -> dict[str, str]:
    """The latest figure over all sites, the best round and an early stop, by their labels."""
    if not scores:
        return {}
    found, entries = {}, [(one, one["all"]) for one in (*scores["rounds"], scores["final"]) if one and one["all"]]
    if entries:
        entry, together = entries[-1]
        named = {**together["metrics"], "loss": together["loss"]}
        figures = ", ".join(f"{name} {'–' if value is None else format(value, '.4f')}" for name, value in named.items())
        when = "" if entry is scores["final"] else f" in round {entry['round']}"
        data = "" if together["held_out"] else ", also on training data"
        sites = sum(one["loss"] is not None for one in entry["sites"].values()) or len(entry["sites"])
        found["all sites"] = f"{figures}{when}, as reported by {counted(sites, 'site')}{data}"
    if best := scores["best"]:
        found["best round"] = f"{best['round']}. {best['note']}"
    if scores["stopped_after"] is not None:
        found["early stop"] = (
            f"training ended after round {scores['stopped_after'] + 1}, as the scores no longer improved"
        )
    return found


def print_verdicts(nodes: Sequence[HonestNodeJson]) -> None:
    """One of each kind, with the sites that came to it. A preferred model opens the summary instead."""
    found: dict[str, list[tuple[str, str]]] = {}
    for node in nodes:
        for one in node.get("findings") or ():
            if one["code"].startswith("verdict.") and one["code"] != VERDICT_CODE:
                found.setdefault(one["code"], []).append((node["name"], f"{one['message']} [{one['code']}]"))
    for (name, text), *others in found.values():
        likewise = f". Likewise {listed([other for other, _ in others])}" if others else ""
        print_status("[bold yellow]verdict[/]", f"{name}: {text}{likewise}")
