"""Prints the scores of a network's common model."""

from p2pnode.outputs.scores import ScoresJson
from p2pnode.sitedata.wording import counted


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
