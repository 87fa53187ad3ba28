"""Gathers the findings of one run, from its result and from the home's log, which all runs of the home share."""

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import disk_errors
from p2pnode.findings import Finding
from p2pnode.monitoring.log import OPENED, STARTED, by_importance, code_of, events_in, finding_of, read_log, times_of
from p2pnode.monitoring.members.words import account_in, findings_of
from p2pnode.outputs.result import ResultJson
from p2pnode.remedies import usual_remedy

_PLACE = re.compile(r", raised in .*?([^/\\]+?, line \d+)")
"""Finds the file's name and the line in the description of an exception; see `describe_error`."""

CONCLUSIONS = ("verdict.", "usage.", "account.")
"""Codes that hold only if the result has them. A later step, or more steps, may overturn what the log says."""

WARNINGS_MAX = 100
"""Different warnings that are kept of a run: some of each code, and the others evenly over the run."""


@dataclass(slots=True)
class RunWarning:
    """A warning or error, however often it was logged.

    Args:
        step: at which it first occurred; None if the line names none.
    """

    event: str
    finding: Finding
    step: int | None = None
    times: int = 1


@dataclass(slots=True)
class RunWarnings:
    """The warnings of a run, the earliest first.

    Args:
        whole: False if the log no longer reaches back to the run's start, or has more than `WARNINGS_MAX`.
    """

    found: list[RunWarning] = field(default_factory=list)
    whole: bool = False


def warnings_of(lines: Iterable[str], networks: Collection[str]) -> RunWarnings:
    """The warnings that the log's lines hold for a run, which is named by the hashes of its networks."""
    found: dict[Finding, RunWarning] = {}
    ours, from_start = None, False
    for line in events_in(lines):
        event = str(line.get("event"))
        if event in (OPENED, STARTED):
            ours = str(line.get("network")) in networks
            from_start |= ours and line.get("model_step") == 0
        elif ours and (finding := finding_of(line)) is not None:
            # An exception's text may quote a site's data, and results and reports are passed on.
            if line.get("level") == "error" and (place := _PLACE.search(finding.message)):
                text = f"an exception in {place[1]}, ended the node"
                finding = replace(finding, text=text, remedy="read its text in the home's log")
            step = line["step"] if isinstance(line.get("step"), int) else None
            found.setdefault(finding, RunWarning(event, finding, step, times=0)).times += times_of(line)
    every = list(found.values())
    kept = by_importance([(one.finding.code, one.step) for one in every])[:WARNINGS_MAX]
    return RunWarnings([every[position] for position in sorted(kept)], from_start and len(kept) == len(every))


def logged_warnings(home: Home, genesis: Genesis) -> RunWarnings:
    """Those of the run that ends with this genesis.

    Raises:
        DiskError: if the log cannot be read.
    """
    with disk_errors(home.log):
        return warnings_of(read_log(home.log), networks_of(home, genesis))


def networks_of(home: Home, genesis: Genesis) -> set[str]:
    """Returns the hashes by which the log names the run that ends with this genesis."""
    return {genesis.network.hex(), genesis.first_network.hex(), *(file.name for file in home.changes.glob("*"))}


def with_result(logged: Iterable[RunWarning], result: ResultJson) -> list[RunWarning]:
    """All findings of a finished run, each once. Only its failure is bad. The result may be of any release."""
    stated = {_own_words(one): one for one in _findings_in(result)}
    found = [
        one
        for one in logged
        if _own_words(one.finding) != result.get("failure")
        and (_own_words(one.finding) in stated or not one.finding.code.startswith(CONCLUSIONS))
    ]
    known = {_own_words(one.finding) for one in found}
    rest = (one for message, one in stated.items() if message not in known)
    return found + [RunWarning(_event_of(one), one) for one in rest]


def _own_words(finding: Finding) -> str:
    """Returns a finding's message without the usual remedy, which only the log adds."""
    return finding.text if finding.remedy == usual_remedy(finding.code) else finding.message


def _event_of(finding: Finding) -> str:
    """Return the words of the log's event for a finding, such as "rounds missed" for `run.rounds-missed`."""
    return finding.code.partition(".")[2].replace("-", " ")


def _findings_in(result: ResultJson) -> Iterator[Finding]:
    for one in result.get("findings", ()):  # the result outlasts the log
        yield Finding(one["code"], one["verdict"], one["text"], one["remedy"])
    for note in result.get("data_notes", ()):
        yield Finding.of("run.data", "note", note)
    yield from findings_of(account_in(result), result.get("name"), finished=True).values()
    for verdict in result.get("verdicts", ()):
        yield Finding.of(code_of("verdict", verdict["kind"]), "note", verdict["text"])
    if (used := result.get("used_by_peers")) and used.get("warning"):
        yield Finding.of(code_of("usage", used.get("problem")), "note", used["warning"])
    if result.get("failure"):
        yield Finding.of("run.failed", "bad", result["failure"])
