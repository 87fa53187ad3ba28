"""Shows one node's status."""

from collections import defaultdict
from pathlib import Path

from rich.table import Table
from rich.text import Text

from p2pnode.cli import scores
from p2pnode.cli.rendering.cells import ID_DIGITS, least_value, mib, number, pairs, privacy_spent, used_by_peers
from p2pnode.monitoring.situation.advice import why_unlinked
from p2pnode.monitoring.situation.state import Advice, Situation
from p2pnode.node.endings.states import ScriptRecord
from p2pnode.outputs.result import ResultJson
from p2pnode.outputs.status import LastMessageJson, LatePeerJson, ProposalJson, SlotJson, StatusJson, WaitingJson
from p2pnode.sitedata.wording import counted
from p2pnode.system.network_name import network_name


def status(found: StatusJson) -> Table:
    """One node's status."""
    from p2pnode.monitoring.activity import describe_start_wait, describe_work

    used = found.get("used_by_peers")
    problem = {kind: Text(used["warning"] or "", "yellow")} if used and (kind := used.get("problem")) else {}
    faults = ", ".join(f"{row['peer']} {row['fault']} ({row['count']})" for row in found["faults"])
    rows: dict[str, str | Text] = {
        "step": f"{found['step']} of {found['steps']}",
        "phase": f"{found['phase']} for {found['phase_seconds']:.1f} s, in slot {_slot(found)}",
        "work": Text(describe_work(found) or "none"),
        "used by peers": used_by_peers(used, "in {} of their steps"),
        **problem,
        **_miscalculations(found.get("miscalculations")),
        "waiting for": _waiting(found["waiting"]),
        **({"start": Text(start_wait, "yellow")} if (start_wait := describe_start_wait(found)) else {}),
        "late": "\n".join(map(_late, found["late"])) or "none",
        "connected": ", ".join(found["connected"]) or "none",
        "no link": Text(why_no_links(Situation.of(found)) or "none"),
        "accuracy": _score(found, found["accuracy"]),
        "loss": _score(found, found["loss"]),
        **{label: Text(text) for label, text in scores.lines(found.get("scores")).items()},
        "privacy": privacy_spent(found["privacy"]),
        "Goodhart's law": f"{found['goodhart']['verdict']}, from {counted(found['goodhart']['pairs'], 'evaluation')}",
        **{
            f"least {row['name']}": f"{least_value(row)} = {row['formula']}, {row['status']}" for row in found["limits"]
        },
        "faults": faults or "none",
        "banned": ", ".join(found["banned"]) or "none",
        "proven to equivocate": ", ".join(found["evidence"]) or "none",
        "network": f"{network_name(found['network'])}, from step {found['first_step']} on",
        "open changes": "\n".join(map(_open_change, found["proposals"])) or "none",
        "sent, received": f"{mib(found['bytes_sent'])} MiB, {mib(found['bytes_received'])} MiB",
        "peak memory": f"{found['peak_rss_mib']:.0f} MiB",
        **(
            {"output": f"{counted(lost, 'line')} dropped; log.jsonl has the node's own"}
            if (lost := found.get("dropped_lines"))
            else {}
        ),
    }
    return pairs(f"{found['name']}, recipe {found['recipe']}" + ", as last known" * ("last_known" in found), rows)


def _score(found: StatusJson, value: float | None) -> str:
    """Returns a figure of the latest evaluation, which may be far older than the node's step."""
    if value is None or (step := found.get("evaluated_step")) is None:
        return number(value, ".4f")
    return f"{number(value, '.4f')} after {'step' if found.get('scores') is None else 'round'} {step}"


def final_status(name: str, result: ResultJson, file: Path, script: ScriptRecord | None = None) -> Table:
    """Returns the main figures of a node that has finished, whose result is in this file."""
    certified = result.get("certified")
    verdicts = "\n".join(one["text"] for one in result.get("verdicts", ()))
    rows: dict[str, str | Text] = {
        "steps taken": number(result.get("steps"), "d"),
        "accuracy": number(result.get("accuracy"), ".4f"),
        "loss": number(result.get("loss"), ".4f"),
        **({} if certified is None else {"certified": "yes" if certified else "no"}),
        **({"choice": Text(choice["summary"])} if (choice := result.get("choice")) else {}),
        **({"verdicts": Text(verdicts, "yellow")} if verdicts else {}),
        **_miscalculations(result.get("miscalculations")),
        **({} if script is None else {"script": script.description}),
        "result": str(file),
    }
    return pairs(name, rows)


def why_no_links(situation: Situation) -> str:
    """Returns a line for each reason why peers have no link, with their names."""
    peers = defaultdict[Advice, list[str]](list)
    for peer in situation.peers.values():
        if not peer.linked:
            peers[why_unlinked(peer, situation.run)].append(peer.name)
    return "\n".join(f"{', '.join(names)}: {why}" for why, names in peers.items())


def _miscalculations(count: int | None) -> dict[str, str]:
    return {"miscalculated": f"{counted(count, 'round')}; test this machine's memory and processor"} if count else {}


def _open_change(row: ProposalJson) -> str:
    return f"{row['proposal'][:ID_DIGITS]}, approved by {', '.join(row['approved'])}"


def _late(row: LatePeerJson) -> str:
    waited = f"waited {row['seconds']:.1f} s, expected {row['deadline']:.1f} s"
    return f"{row['peer']}, slot {_slot(row)}: {waited}; {_last_message(row['last_message'])}"


def _waiting(found: WaitingJson | None) -> str:
    """How many vectors have arrived, and a line for each missing one."""
    if found is None:
        return "none"
    lines = [f"{found['received']} of {counted(found['needed'], 'vector')} received"]
    for row in found["missing"]:
        state = "".join([", late" if row["late"] else "", "" if row["connected"] else ", not connected"])
        part = row["missing_part"]
        lack = "its vector awaits the other members' echoes" if part == "confirmation" else f"no {part} yet"
        lines.append(f"{row['peer']}{state}: {lack}; {_last_message(row['last_message'])}")
    return "\n".join(lines)


def _last_message(message: LastMessageJson | None) -> str:
    if message is None:
        return "no message yet"
    slot = f" of slot {_slot(message)}" if "step" in message else ""
    return f"last message: {message['what']}{slot}, {message['seconds']:.1f} s ago"


def _slot(place: SlotJson | LastMessageJson) -> str:
    """Step, exchange and sub-round."""
    return f"{place['step']}.{place['exchange']}.{place['sub_round']}"
