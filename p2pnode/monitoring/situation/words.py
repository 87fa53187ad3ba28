"""Puts a node's status into words. `p2pnode status` and the dashboard both show these."""

from collections import defaultdict
from collections.abc import Iterable

from p2pnode.monitoring.activity import describe_start_wait
from p2pnode.monitoring.situation.advice import why_unlinked
from p2pnode.monitoring.situation.state import Advice, Situation
from p2pnode.outputs.result import VerdictJson
from p2pnode.outputs.scores import ScoresJson
from p2pnode.outputs.status import LastMessageJson, LatePeerJson, SlotJson, StatusJson, WaitingJson
from p2pnode.system.user_text import ID_DIGITS, number

ROLLED_BACK = "rolled back"
"""This kind of verdict is a headline."""


def unit_of(scores: ScoresJson | None) -> str:
    """Returns what a run counts, given the `scores` of its status or result. Only a run of rounds has any."""
    return "step" if scores is None else "round"


def score(value: float | None, unit: str, step: int | None) -> str:
    """Returns a figure of an evaluation, with the step of its model. That may be far older than the node's step."""
    return number(value, ".4f") + ("" if value is None or step is None else f" after {unit} {step}")


def latest_scores(status: StatusJson) -> dict[str, str]:
    unit, step = unit_of(status.get("scores")), status.get("evaluated_step")
    return {"accuracy": score(status["accuracy"], unit, step), "loss": score(status["loss"], unit, step)}


def open_changes(status: StatusJson) -> str:
    lines = (f"{one['proposal'][:ID_DIGITS]}, approved by {', '.join(one['approved'])}" for one in status["proposals"])
    return "\n".join(lines) or "none"


def troubles(status: StatusJson) -> dict[str, str]:
    """Returns the troubles that a node has, by their labels. A text has a line for each peer or cause."""
    used = status.get("used_by_peers")
    found = {
        "late": "\n".join(map(_late, status["late"])),
        "no link": why_no_links(Situation.of(status)),
        "start": describe_start_wait(status),
        **({problem: used["warning"]} if used and (problem := used.get("problem")) else {}),
        **own_troubles(status.get("verdicts", ()), status.get("miscalculations")),
    }
    return {label: text for label, text in found.items() if text}


def own_troubles(verdicts: Iterable[VerdictJson], miscalculations: int | None) -> dict[str, str]:
    """Returns those troubles that a result has too."""
    rounds = f"{miscalculations} round{'s' * (miscalculations != 1)}"
    found = {
        "verdicts": "\n".join(one["text"] for one in verdicts if one["kind"] != ROLLED_BACK),
        "miscalculated": miscalculations and f"{rounds}; test this machine's memory and processor",
    }
    return {label: text for label, text in found.items() if text}


def why_no_links(situation: Situation) -> str:
    """Returns a line for each reason why peers have no link, with their names."""
    peers = defaultdict[Advice, list[str]](list)
    for peer in situation.peers.values():
        if not peer.linked:
            peers[why_unlinked(peer, situation.run)].append(peer.name)
    return "\n".join(f"{', '.join(names)}: {why}" for why, names in peers.items())


def describe_wait(found: WaitingJson | None) -> str:
    """How many vectors have arrived, and a line for each missing one."""
    if found is None:
        return "none"
    lines = [f"{found['received']} of {found['needed']} vector{'s' * (found['needed'] != 1)} received"]
    for row in found["missing"]:
        state = "".join([", late" if row["late"] else "", "" if row["connected"] else ", not connected"])
        part = row["missing_part"]
        lack = "its vector awaits the other members' echoes" if part == "confirmation" else f"no {part} yet"
        lines.append(f"{row['peer']}{state}: {lack}; {_last_message(row['last_message'])}")
    return "\n".join(lines)


def slot(place: SlotJson | LastMessageJson) -> str:
    """Step, exchange and sub-round."""
    return f"{place['step']}.{place['exchange']}.{place['sub_round']}"


def _late(row: LatePeerJson) -> str:
    waited = f"waited {row['seconds']:.1f} s, expected {row['deadline']:.1f} s"
    return f"{row['peer']}, slot {slot(row)}: {waited}; {_last_message(row['last_message'])}"


def _last_message(message: LastMessageJson | None) -> str:
    if message is None:
        return "no message yet"
    place = f" of slot {slot(message)}" if "step" in message else ""
    return f"last message: {message['what']}{place}, {message['seconds']:.1f} s ago"
