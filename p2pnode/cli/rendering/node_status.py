"""Shows one node's status."""

from rich.table import Table
from rich.text import Text

from p2pnode.cli import scores
from p2pnode.cli.rendering.cells import least_value, mib, pairs, privacy_spent, used_by_peers
from p2pnode.config.site.home import Home
from p2pnode.node.endings.states import ScriptRecord
from p2pnode.outputs.result import ResultJson
from p2pnode.outputs.status import StatusJson
from p2pnode.sitedata.wording import counted
from p2pnode.system.network_name import network_name
from p2pnode.system.user_text import number


def status(found: StatusJson) -> Table:
    """One node's status."""
    from p2pnode.monitoring.activity import describe_work
    from p2pnode.monitoring.situation import words

    faults = ", ".join(f"{row['peer']} {row['fault']} ({row['count']})" for row in found["faults"])
    rows: dict[str, str | Text] = {
        words.unit_of(found.get("scores")): f"{found['step']} of {found['steps']}",
        "phase": f"{found['phase']} for {found['phase_seconds']:.1f} s, in slot {words.slot(found)}",
        "work": Text(describe_work(found) or "none"),
        "used by peers": used_by_peers(found.get("used_by_peers"), "in {} of their steps"),
        "waiting for": words.describe_wait(found["waiting"]),
        "late": "none",
        "connected": ", ".join(found["connected"]) or "none",
        "no link": "none",
        **{label: Text(text, "yellow") for label, text in words.troubles(found).items()},
        **words.latest_scores(found),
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
        "open changes": words.open_changes(found),
        "sent, received": f"{mib(found['bytes_sent'])} MiB, {mib(found['bytes_received'])} MiB",
        "peak memory": f"{found['peak_rss_mib']:.0f} MiB",
        **(
            {"output": f"{counted(lost, 'line')} dropped; log.jsonl has the node's own"}
            if (lost := found.get("dropped_lines"))
            else {}
        ),
    }
    return pairs(f"{found['name']}, recipe {found['recipe']}" + ", as last known" * ("last_known" in found), rows)


def final_status(
    name: str, result: ResultJson, home: Home, script: ScriptRecord | None = None, kept: int | None = None
) -> Table:
    """Returns the main figures of a node that has finished with this result, which may be of a `kept` step."""
    from p2pnode.monitoring.situation import words

    certified, unit = result.get("certified"), words.unit_of(result.get("scores"))
    troubles = words.own_troubles(result.get("verdicts", ()), result.get("miscalculations"))
    rows: dict[str, str | Text] = {
        "steps taken": number(result.get("steps"), "d"),
        "accuracy": words.score(result.get("accuracy"), unit, kept),
        "loss": words.score(result.get("loss"), unit, kept),
        **({} if certified is None else {"certified": "yes" if certified else "no"}),
        **({"choice": Text(choice["summary"])} if (choice := result.get("choice")) else {}),
        **{label: Text(text, "yellow") for label, text in troubles.items()},
        **({} if script is None else {"script": script.description}),
        "result": str(home.result),
    }
    return pairs(name, rows)
