"""Says what the account of the members shows. The terminal, the dashboard and the reports use the same words."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

from p2pnode.findings import Finding
from p2pnode.outputs.account import AccountJson, MemberAccountJson, RemovalJson
from p2pnode.outputs.comparison import OWN_VERDICTS
from p2pnode.system.user_text import quoted

_NO_PROOF = "This proves no attack: unusual data or settings, or other members, can cause it too"

_LEGEND = (
    "The weight is the share of a member's updates that the rule keeps. The pull is how far that has moved the model; "
    "100% is an equal part. "
    "The length is that of the updates over the median. Agreement and response, from -1 to +1, say whether they point "
    "and change as the others' do. Both are near 0 among unlike sites, so compare the rows."
)

_HARM = {
    "none": "The model's scores have not fallen",
    "new": "The model's latest score is much worse, which may pass",
    "lasting": "The model has suffered",
}

_CUT_MIN = 0.01
"""The words mention no smaller cut by the rule."""

_EXACT_LENGTH_MAX = 1000
"""A step's length is capped, so a mean beyond this factor is only a bound."""


class AccountTableJson(TypedDict):
    """An account as text. It has no rows if the node has no figures."""

    head: list[str]
    rows: list[list[str]]
    legend: str
    notes: list[str]


def account_in(document: Mapping[str, Any]) -> AccountJson:
    """Returns the account of a status, a result or a summary. One of an earlier release has no pulls, or no members.

    A site that the joint model does not suit has a verdict which says so, and is not also told that it stands out.
    """
    is_told = any(one["kind"] in (*OWN_VERDICTS, "worse than local") for one in document.get("verdicts") or ())
    cleared: dict[object, Any] = {document.get("name"): {"stands_out": [], "observation": None}} if is_told else {}
    stored = document.get("account") or {"members": [], "notes": []}
    return {
        "members": [{"pull": None, "weight": None} | one | cleared.get(one["name"], {}) for one in stored["members"]],
        "harm": stored.get("harm"),
        "removed": stored.get("removed", []),
        "notes": stored["notes"],
        "can_spare_one": stored.get("can_spare_one", True),
    }


def standing_out(account: AccountJson) -> list[MemberAccountJson]:
    """Returns the members that stand out without a proof against them. The words for a proof are stronger."""
    return [one for one in account["members"] if one["stands_out"] and "proven" not in one["stands_out"]]


def describe_length(ratio: float) -> str:
    return "at least " * (ratio >= _EXACT_LENGTH_MAX) + "at most " * (ratio <= 1 / _EXACT_LENGTH_MAX) + f"{ratio:g}"


def describe_effect(weight: float | None, pull: float | None) -> list[str]:
    """Returns a clause for each of these figures that is known. A full pull alone would hide what the rule has cut."""
    cut = [] if weight is None or 1 - weight < _CUT_MIN else [f"the rule has cut its updates by {1 - weight:.0%}"]
    return cut if pull is None else [*cut, f"its pull is {pull:.0%} of an equal one"]


def describe_removal(one: RemovalJson, unit: str) -> str:
    seen = f" Until then, it stood out: {one['observation']}." if one["observation"] else ""
    return f"The members have removed {one['name']} after {unit} {one['step']}.{seen}"


def usual_account(accounts: Iterable[AccountJson]) -> AccountJson:
    """Returns the first of several nodes' accounts that names the same members as most of them."""
    named = [(tuple(one["name"] for one in standing_out(account)), account) for account in accounts]
    counts = Counter(names for names, _ in named)
    return max(named, key=lambda pair: counts[pair[0]])[1] if named else account_in({})


def table_of(account: AccountJson) -> AccountTableJson:
    def row(one: MemberAccountJson) -> list[str]:
        values = one["weight"], one["pull"], one["length"], one["agreement"], one["response"]
        figures = zip(values, (".0%", ".0%", "g", "+.2f", "+.2f"), strict=True)
        cells = ["–" if value is None else format(value, form) for value, form in figures]
        cells[2] = describe_length(one["length"]) if one["length"] else cells[2]
        return [one["name"], *cells, ", ".join(one["stands_out"]) or ("–" if one["trained"] is None else "no")]

    has_figures = any(
        one["trained"] is not None or one["pull"] is not None or one["stands_out"] for one in account["members"]
    )
    return {
        "head": ["member", "weight", "pull", "length", "agreement", "response", "stands out"],
        "rows": [row(one) for one in account["members"] if has_figures],
        "legend": _LEGEND,
        "notes": account["notes"],
    }


def findings_of(account: AccountJson, me: str | None, *, finished: bool) -> dict[str, Finding]:
    """Returns a finding for each member that stands out, by its name. It says first whether the model has suffered."""
    effect = "There are too few scores to tell whether the model has suffered"
    if harm := account.get("harm"):  # The status of an earlier release lacks it.
        effect = ": ".join(filter(None, (_HARM[harm["level"]], harm["figures"])))
    return {
        (name := one["name"]): Finding(
            "account.stands-out",
            "note",
            f"{effect}. {name}{' (this site)' * (name == me)} stands out: {one['observation']}. {_NO_PROOF}",
            _remedy(account, name, me, finished=finished),
        )
        for one in standing_out(account)
    }


def _remedy(account: AccountJson, member: str, me: str | None, *, finished: bool) -> str:
    """Offers a removal only after lasting harm. The command then loses no training, and does not lower f."""
    if member == me:
        return "compare this site's script and data with those of its peers"
    ask = f"ask {member} to compare its script and data with yours"
    if not (harm := account.get("harm")) or harm["level"] != "lasting":
        return ask
    ask += ". If you then distrust it, " + "stop all nodes, and " * (not finished)
    command = f"p2pnode next propose HOME --remove {quoted(member)}"
    if harm["best_step"]:
        command = f"p2pnode next propose HOME --kept best --remove {quoted(member)}"
    if account["can_spare_one"]:
        return f"{ask}run `{command}`"
    return f"{ask}invite another site in its place, which keeps f: `{command} --add NAME`"
