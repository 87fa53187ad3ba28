"""Decides what a view of a network says first. The dashboard, `top`, `status` and a testnet's summary all begin so.

The order is: a failed run, a stopped one, a diverged model, a stall, a rollback, the proven members, those that stand
out, the removed ones, the finished nodes. So a proof, which stays for ever, never hides that the network is stuck now.
Only a proof accuses a member: a stall names what is missing, and the account what was seen.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, NotRequired, Self, TypedDict

from p2pnode.config.site.home import Home
from p2pnode.monitoring.activity import describe_start_wait, describe_work
from p2pnode.monitoring.members.words import describe_removal, findings_of, usual_account
from p2pnode.monitoring.situation.advice import exclusion
from p2pnode.monitoring.situation.state import Situation
from p2pnode.monitoring.situation.words import ROLLED_BACK, unit_of
from p2pnode.outputs.account import AccountJson
from p2pnode.outputs.result import VerdictJson
from p2pnode.outputs.status import ProofJson, StatusJson

STALL_S = 10.0
"""A shorter wait or silence is no headline."""

UNMEASURED_STALL_S = 300.0
"""The same bound for the first gradient and the last evaluation, which may be far longer than any step."""

_NAMES_MAX = 12

_UNITS = (86400, "days"), (3600, "h"), (60, "min")


class HeadlineJson(TypedDict):
    """One statement about the network, in whole sentences."""

    kind: Literal[
        "failed", "stopped", "diverged", "stalled", "rolled back", "proven", "stands out", "removed", "finished"
    ]
    text: str
    proofs: list[ProofJson]
    """One proof for each member that the text accuses."""
    remedy: NotRequired[str]
    """What to do about a member that stands out. A command is between backticks."""


@dataclass(frozen=True, slots=True)
class Observation:
    """Holds what is known about one node.

    Args:
        status: its latest status, or None if it has not answered.
        silent_s: the age of that status.
        proofs: the proofs that it holds.
        finished: whether it has its result.
        failure: the cause and the remedy if that result is a failure, or if an error has ended the node.
        has_left: whether its process has ended or has stored a result, so that it owes no answer.
        removed: whether it has that result early, because the members have removed it.
        account: what it has seen of the members.
        verdicts: the problems of its final model.
        unit: the word for a step of its run.
    """

    name: str
    status: StatusJson | None = None
    silent_s: float = 0.0
    proofs: Sequence[ProofJson] = ()
    finished: bool = False
    failure: str | None = None
    has_left: bool = False
    removed: bool = False
    account: AccountJson | None = None
    verdicts: Sequence[VerdictJson] = ()
    unit: str = "step"

    @property
    def is_stopped(self) -> bool:
        """Whether its status is the last known one of a run without a result."""
        return self.status is not None and "last_known" in self.status and not self.finished

    @property
    def is_starting(self) -> bool:
        """Whether it has been started again since its last known status."""
        return self.is_stopped and self.status is not None and self.status["run_state"] == "running"

    @classmethod
    def of(cls, status: StatusJson, silent_s: float = 0.0, home: Home | None = None, *, ended: bool = False) -> Self:
        """Returns what a status says. With `home`, the proofs get its paths: a node in a container has other ones.

        `ended` says that the node's process is known to have ended, or to have stored its result.
        """
        proofs = status.get("proofs", [])  # an earlier release lists none
        if home is not None:
            proofs = [
                {**one, "file": str(home.proof(one["accused"])), "check": home.proof_command(one["accused"])}
                for one in proofs
            ]
        finished, removed = status.get("finished", False), status.get("run_state") == "removed"
        failure, account, verdicts = status.get("failure"), status.get("account"), status.get("verdicts", ())
        unit = unit_of(status.get("scores"))
        return cls(status["name"], status, silent_s, proofs, finished, failure, ended, removed, account, verdicts, unit)


def headlines(nodes: Sequence[Observation], called: str = "nodes") -> list[HeadlineJson]:
    """Returns at most one headline of each kind, the most important first.

    The troubles of a node that another one has proven are left out, since its peers shut it out on purpose.
    """
    proven = {proof["accused"] for node in nodes for proof in node.proofs if proof["accused"] != node.name}
    others = [node for node in nodes if node.name not in proven]
    proofs = one_proof_each(proof for node in (*others, *nodes) for proof in node.proofs)
    found: list[HeadlineJson] = [
        {"kind": "failed", "text": _failure(others), "proofs": []},
        {"kind": "stopped", "text": _stop(nodes), "proofs": []},
        {"kind": "diverged", "text": _divergence(others), "proofs": []},
        {"kind": "stalled", "text": _silence(others) or _stall(others), "proofs": []},
        {"kind": "rolled back", "text": _rollback(others), "proofs": []},
        {"kind": "proven", "text": _accusation(proofs), "proofs": proofs},
        *_standing_out(others, proven),
        {"kind": "removed", "text": _removal(nodes, proven), "proofs": []},
        {"kind": "finished", "text": _end(nodes, called), "proofs": []},
    ]
    return [one for one in found if one["text"]]


def one_proof_each(proofs: Iterable[ProofJson]) -> list[ProofJson]:
    """Returns the first proof against each member. A member counts as expelled as soon as one node knows that."""
    first: dict[str, ProofJson] = {}
    for proof in proofs:
        known = first.setdefault(proof["accused"], proof)
        first[proof["accused"]] = {**known, "expelled": known["expelled"] or proof["expelled"]}
    return list(first.values())


def _failure(nodes: Sequence[Observation]) -> str:
    failed = [node for node in nodes if node.failure]
    return f"{failed[0].name}: {str(failed[0].failure).rstrip('.')}.{_likewise(failed[1:])}" if failed else ""


def _stop(nodes: Sequence[Observation]) -> str:
    if not (stopped := [node for node in nodes if node.is_stopped]):
        return ""
    node, status = stopped[0], stopped[0].status
    assert status is not None
    last, unit = status["last_known"], unit_of(status.get("scores"))
    error = "" if last["error"] in (None, node.failure) else f" It has ended with an error: {last['error']}."
    state = f"{unit} {status['step']} of {status['steps']}, {_duration(last['seconds'])} ago"
    now = "has started, but does not answer" if node.is_starting else "does not run"
    return f"{node.name} {now}. It was last seen at {state}.{error}{_likewise(stopped[1:])}"


def _rollback(nodes: Sequence[Observation]) -> str:
    found = [(node, one["text"]) for node in nodes for one in node.verdicts if one["kind"] == ROLLED_BACK]
    return f"{found[0][0].name}: {found[0][1]}.{_likewise([node for node, _ in found[1:]])}" if found else ""


def _duration(seconds: float) -> str:
    length, unit = next((one for one in _UNITS if seconds >= 2 * one[0]), (1, "s"))
    return f"{seconds / length:.0f} {unit}"


def _divergence(nodes: Sequence[Observation]) -> str:
    """A result says for itself whether the run has failed."""
    found = [
        (node, text) for node in nodes if not node.finished and node.status and (text := node.status.get("diverged"))
    ]
    return f"{found[0][0].name}: {found[0][1]}.{_likewise([node for node, _ in found[1:]])}" if found else ""


def _silence(nodes: Sequence[Observation]) -> str:
    """Describes the unfinished nodes if none of them answers. Once a node has finished, the others may leave."""
    is_ending = any(node.finished for node in nodes)
    due = [node for node in nodes if node.status and not (node.finished or (is_ending and node.has_left))]
    if not due or (age := min(node.silent_s for node in due)) < STALL_S:
        return ""
    if not is_ending:
        return f"No node has answered for {age:.0f} s."
    return f"{due[0].name} has not finished, and has not answered for {age:.0f} s.{_likewise(due[1:])}"


def _stall(nodes: Sequence[Observation]) -> str:
    """Describes a node whose own code hangs, or else the one that is furthest behind: the others may wait for it."""
    current = {
        node.name: node.status
        for node in nodes
        if node.status and node.silent_s < STALL_S and not (node.finished or node.is_stopped)
    }
    hung = [name for name, status in current.items() if _hangs(status)]
    waiting = [name for name, status in current.items() if _waits_too_long(status) and name not in hung]
    waiting.sort(key=lambda name: (current[name]["step"], current[name]["exchange"], current[name]["sub_round"]))
    if not (stalled := hung + waiting):
        return ""
    name, status = stalled[0], current[stalled[0]]
    if hung:
        text = f"At step {status['step']}, {name} {describe_work(status)}."
    else:
        text = f"{name} has waited {status['phase_seconds']:.0f} s at step {status['step']}.{_lack(status)}"
    return text + _likewise([node for node in nodes if node.name in stalled[1:]])


def _hangs(status: StatusJson) -> bool:
    is_first = status.get("computing_seconds") is not None and status["gradients"] <= 1
    bound = UNMEASURED_STALL_S if is_first or status["phase"] == "evaluating" else STALL_S
    is_long = status.get("phase_seconds", 0) >= bound
    return is_long and status.get("hangs", False) and describe_work(status) is not None


def _waits_too_long(status: StatusJson) -> bool:
    deadline = waiting["deadline"] if (waiting := status.get("waiting")) else 0.0
    return status["phase"] == "waiting" and status.get("phase_seconds", 0) >= max(STALL_S, deadline)


def _lack(status: StatusJson) -> str:
    """Says what a waiting node lacks. A peer whose vector only awaits the others' echoes has done its part."""
    missing = status["waiting"]["missing"] if status["waiting"] else []
    situation = Situation.of(status)
    unlinked = [one for one in situation.peers.values() if not one.linked]
    absent, banned = [one.name for one in unlinked if not one.banned], [one.name for one in unlinked if one.banned]
    excluded = exclusion(situation)
    awaited = [one["peer"] for one in missing if one["connected"] and one["missing_part"] != "confirmation"]
    work, start = describe_work(status), describe_start_wait(status)
    return "".join(
        [
            f" It has no link to {_listed(absent)}." if absent else "",
            f" It has banned {_listed(banned)}." if banned else "",
            f" Its peers {excluded.cause}." if excluded else "",
            f" It awaits {_listed(awaited)}." if awaited else "",
            f" It {work}." if work else "",
            f" {start[0].upper()}{start[1:]}." if start else "",
        ]
    )


def _accusation(proofs: Sequence[ProofJson]) -> str:
    if not proofs:
        return ""
    expelled = [one["accused"] for one in proofs if one["expelled"]]
    if len(proofs) == 1:
        text = f"{proofs[0]['accused']} equivocated: it signed two vectors for step {proofs[0]['step']}."
    else:
        names = _listed([one["accused"] for one in proofs])
        text = f"{len(proofs)} members equivocated: {names}. Each signed two vectors for one step."
    return text + (f" The members have expelled {_listed(expelled)}." if expelled else "")


def _standing_out(nodes: Sequence[Observation], proven: Collection[str]) -> list[HeadlineJson]:
    """Describes the first member that stands out at most nodes. A proven one has its own headline."""
    account = usual_account(node.account for node in nodes if node.account)
    me = nodes[0].name if len(nodes) == 1 else None
    # An account without a status is that of a stored result.
    members_left = (node for node in nodes if node.account and not node.removed)
    has_ended = any(node.finished or node.is_stopped or node.status is None for node in members_left)
    found = {name: one for name, one in findings_of(account, me, finished=has_ended).items() if name not in proven}
    if not found:
        return []
    first, *others = found
    text = f"{found[first].text}." + (f" See also {_listed(others)}." if others else "")
    return [{"kind": "stands out", "text": text, "proofs": [], "remedy": found[first].remedy}]


def _end(nodes: Sequence[Observation], called: str) -> str:
    finished = [node.name for node in nodes if node.finished and not (node.failure or node.removed)]
    if len(finished) <= 1:
        return f"{finished[0]} has finished its run." if finished else ""
    return f"{'All' if len(finished) == len(nodes) else f'{len(finished)} of'} {len(nodes)} {called} have finished."


def _removal(nodes: Sequence[Observation], proven: Collection[str]) -> str:
    """The headline of a proof tells of an expulsion."""
    seen = ((one, node.unit) for node in nodes if node.account for one in node.account.get("removed", ()))
    known = {one["name"]: describe_removal(one, unit) for one, unit in seen}
    sentences = [words for name, words in known.items() if name not in proven]
    if others := [node.name for node in nodes if node.removed and node.name not in known]:
        sentences.append(f"The members have removed {_listed(others)} before the end of the run.")
    return " ".join(sentences)


def _likewise(nodes: Sequence[Observation]) -> str:
    return f" Likewise {_listed([node.name for node in nodes])}." if nodes else ""


def _listed(names: Sequence[str]) -> str:
    if len(names) > _NAMES_MAX:
        names = [*names[: _NAMES_MAX - 1], f"{len(names) - _NAMES_MAX + 1} more"]
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
