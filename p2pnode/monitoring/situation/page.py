"""Puts together the words of the dashboard. Its scripts only lay them out, and draw the charts."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypedDict

from p2pnode.monitoring.activity import describe_work
from p2pnode.monitoring.headlines import STALL_S, Observation, headlines
from p2pnode.monitoring.members.words import AccountTableJson, account_in, table_of
from p2pnode.monitoring.situation import words
from p2pnode.outputs.scores import ScoreJson, ScoresJson
from p2pnode.outputs.status import StatusJson

_LONG_PHASE_S = 1.0
"""The details of a shorter phase change too fast to be read."""

_CLAIMS = (
    "Each score is a signed claim, which nobody else can check. The figure for all sites is their mean, weighted by "
    "samples, so one false claim can move it. "
)


class StateJson(TypedDict):
    """The line below the title. If the run `is_over`, its server may leave, and the page keeps what it shows."""

    text: Literal["Live.", "Finished.", "Removed.", "Stopped.", "Starting."]
    is_over: bool


class ShownJson(TypedDict):
    """One node's status as text. The facts and the troubles are by their labels."""

    unit: str
    facts: dict[str, str]
    troubles: dict[str, str]
    account: AccountTableJson


class ScoresTableJson(TypedDict):
    """The latest scores of the common model as text. If it `is_summed`, the first row is of all sites."""

    opening: str
    head: list[str]
    rows: list[list[str]]
    is_summed: bool
    note: str


def page_of(status: StatusJson) -> dict[str, object]:
    """Returns the status with all words of the node's own page."""
    seen = [Observation.of(status)]
    return {**status, "headlines": headlines(seen), "state": state_of(seen), "shown": shown(status)}


def state_of(nodes: Sequence[Observation]) -> StateJson:
    if not all(node.finished or node.is_stopped for node in nodes):
        return {"text": "Live.", "is_over": False}
    if any(node.finished for node in nodes):
        follows = any(node.status and node.status.get("run_follows") and not node.has_left for node in nodes)
        return {"text": "Removed." if all(node.removed for node in nodes) else "Finished.", "is_over": not follows}
    if any(node.is_starting for node in nodes):
        return {"text": "Starting.", "is_over": False}
    return {"text": "Stopped.", "is_over": True}


def shown(status: StatusJson) -> ShownJson:
    unit, account, used = words.unit_of(status.get("scores")), account_in(status), status.get("used_by_peers")
    is_last = "last_known" in status
    problem = used and used.get("problem")
    scores = words.latest_scores(status)
    if status["accuracy"] is None and status["loss"] is not None:
        del scores["accuracy"]  # The task has only a loss.
    facts = {
        unit: f"{status['step']} of {status['steps']}",
        "phase": status["run_state"] if is_last else status["phase"],
        "time spent computing": percent(status.get("computing_share")),
        "waiting for": ", ".join(status["waiting_for"]) or "none",
        "connected": f"{len(status['connected'])} of {len(status['links'])} peers",
        **scores,
        "used by peers": percent(used["counted"] if used else None) + (f", {problem}" if problem else ""),
        "pull": percent(next((one["pull"] for one in account["members"] if one["name"] == status["name"]), None)),
        "open changes": words.open_changes(status),
    }
    troubles = words.troubles(status)
    if status.get("finished"):  # Its peers leave, and it needs nothing from them.
        troubles = {label: text for label, text in troubles.items() if label not in ("late", "no link")}
    if not is_last and status["phase_seconds"] >= _LONG_PHASE_S and (work := describe_work(status)):
        troubles["work"] = work
    if status["waiting"] and status["phase_seconds"] >= (_LONG_PHASE_S if is_last else STALL_S):
        troubles["waiting for"] = words.describe_wait(status["waiting"])
    return {"unit": unit, "facts": facts, "troubles": troubles, "account": table_of(account)}


def with_table(history: Mapping[str, Any]) -> dict[str, object]:
    """Returns a node's history with the words for its scores."""
    return {**history, "scores_table": scores_table(history.get("scores"), history["name"], history["members"])}


def scores_table(
    scores: ScoresJson | None,
    me: str,
    members: Sequence[str],
    left_out: str | None = None,
    named: Callable[[str], str] = str,
) -> ScoresTableJson | None:
    """Returns the latest scores that the sites have shared, or else those of `me`. It is None without any."""
    if not scores or not (entries := [one for one in (*scores.get("rounds", ()), scores.get("final")) if one]):
        return None
    last = next((entry for entry in reversed(entries) if entry["all"]), entries[-1])
    together, sites = last["all"], ({me: last["own"]} if last["own"] else {}) | last["sites"]
    measures = list(dict.fromkeys(name for one in (together, *sites.values()) if one for name in one["metrics"]))
    left_out = scores["left_out"]["member"] if "left_out" in scores else left_out

    def row(label: str, score: ScoreJson | None) -> list[str]:
        if score is None:
            return [label, *["–"] * (2 + len(measures))]
        figures = (figure(name, score["metrics"].get(name)) for name in measures)
        return [label, str(score["samples"] or "–"), short(score["loss"]), *figures]

    def label(name: str) -> str:
        remarks = {
            "this site": name == me,
            "left out": name == left_out,
            "no score": name not in sites and name != left_out,
            "not shared": name in sites and name not in (*last["sites"], left_out),
            "on its training data": name in sites and not sites[name]["held_out"],
        }
        found = ", ".join(remark for remark, holds in remarks.items() if holds)
        return f"{named(name)} ({found})" if found else named(name)

    rows = [row(label(name), sites.get(name)) for name in (dict.fromkeys([*members, *sites]) if together else sites)]
    model = "The final model, of" if last is scores["final"] else "The common model after"
    by = "each site measured it on its own data" if together else "this site measured it"
    best, stop = scores["best"], scores["stopped_after"]
    opening = f"{model} round {last['round']}, as {by}."
    opening += f" The best round so far is {best['round']}." if best and last is not scores["final"] else ""
    opening += "" if stop is None else f" The network stopped early, after round {stop + 1}."
    return {
        "opening": opening,
        "head": ["site", "samples", "loss", *measures],
        "rows": [row("all sites", together), *rows] if together else rows,
        "is_summed": bool(together),
        "note": (_CLAIMS if together else "") + (best["note"] if best else ""),
    }


def figure(measure: str, value: float | None) -> str:
    return percent(value, 1) if measure == "accuracy" else short(value)


def short(value: float | None) -> str:
    """Returns a number with three significant digits."""
    return "–" if value is None else f"{float(f'{value:.3g}'):g}"


def percent(value: float | None, digits: int = 0) -> str:
    return "–" if value is None else f"{100 * value:.{digits}f} %"
