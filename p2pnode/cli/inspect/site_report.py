"""Gathers the content of a site's report: what its owner would show a superior.

The report leaves the site's machine, so it names no folder of it.
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.disclosure import disclosures
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import P2PNodeError
from p2pnode.legacy.formats import RESULTS
from p2pnode.legacy.keys import present_history, present_result
from p2pnode.monitoring.members.words import account_in
from p2pnode.monitoring.run_warnings import logged_warnings, with_result
from p2pnode.node.endings.last_status import LastStatus
from p2pnode.node.endings.record import read_record
from p2pnode.outputs.export import ContributionsJson
from p2pnode.outputs.joining import JoinedSiteJson, JoiningJson
from p2pnode.outputs.preferred import VERDICT_CODE
from p2pnode.outputs.result import ResultJson, as_result
from p2pnode.outputs.status import RunStateJson
from p2pnode.storage.homes.model_record import as_recorded, ending_of
from p2pnode.storage.homes.run_files import step_of
from p2pnode.storage.homes.run_sets import stating_its_set
from p2pnode.system.files import exists
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json

if TYPE_CHECKING:
    from p2pnode.node.rounds.certified.certificate import Verified

_FOLDERS = re.compile(
    r"""(?<![^\s'"`(=])  # at the start of a word
    (?: (?:~|\.{0,2})/ (?:[^\s/'"`]+/)* (?=[\w.])
      | (?:[^\s/'"`:(]+/)+ (?=[^\s/]+\.[A-Za-z]) )
    | (?<=:) (?://)? / (?:[^\s/'"`]+/)+  # as in file:///a/b, but not https://a/b""",
    re.VERBOSE,
)
"""The folders of a path in a sentence. A relative path is told from `and/or` by the suffix of its file."""


def read_results(file: Path, remedy: str = "run the node again") -> dict[str, Any]:
    return RESULTS.content(read_json(file, RESULTS_BYTES_MAX, "make it readable", remedy), file)


def site_result(home: Home, config: NodeConfig | None, last: LastStatus | None = None) -> ResultJson:
    """Returns the result of a finished run, or what the `last` status of another has of it."""
    stored = as_recorded(read_results(home.result), ending_of(home)) if last is None else last.result
    result = as_result(present_result(stored))
    result.setdefault("name", home.path.resolve().name if config is None else config.name)
    return result


class EarlyEnd(NamedTuple):
    """How a site has left a run before its last step.

    Args:
        step, at: the completed steps and the time of the state that the report shows.
        scored_step: the completed steps of the model that its accuracy and loss are of, or None if that is unknown.
    """

    state: RunStateJson
    step: int
    at: str | None
    scored_step: int | None = None


class SiteRun:
    """Reads one run of a home that has its genesis. Any text that may hold a path must pass `plain`.

    Attributes:
        kept: the round of the site's final model, if that was chosen by its scores.
        counted: for each present and former member, the aggregations in which its vector counted.
        all_warnings: whether the node's log covers the whole run.
        certificate: what the certificate proves, or why it proves nothing. It is None if the run has none to show.

    Raises:
        ConfigError: if a file is damaged.
    """

    def __init__(self, home: Home, config: NodeConfig | None, result: ResultJson, last: LastStatus | None) -> None:
        self.home, self.result, self.name = home, result, result["name"]
        self.plain = without_folders(home, config)
        self.genesis = genesis = load_genesis(home, config)
        self.unit = "step" if genesis.resolved_recipe.consensus is None else "round"
        self.kept = None if last or (ending := ending_of(home)) is None else ending.chosen_round
        self.account = account_in(result)
        self.early_end = _early_end(home, result, last)
        aggregated = result.get("aggregated", {})
        # A round also lists members that abstained.
        counted = aggregated if self.unit == "step" else result.get("included", aggregated)
        self.counted = {name: counted.get(name, 0) for name in (*(one.name for one in genesis.members), *aggregated)}
        self.contributions = None if last else _contributions(home, genesis)
        logged = logged_warnings(home, genesis)
        self.all_warnings = logged.whole
        self.warnings = [
            one
            for one in with_result(logged.found, result)
            if one.finding.verdict != "bad" and one.finding.code != VERDICT_CODE  # the report opens with these
        ]
        self.certificate = _certificate(home, genesis) if genesis.ends_certified and not self.early_end else None
        self.leaves = list(disclosures(stating_its_set(home, genesis), config))

    def for_charts(self) -> dict[str, object]:
        """Returns what `site.js` draws. Each point of a curve is a number of steps and a value."""
        saved = read_results(self.home.history) if exists(self.home.history) else {}
        history = present_history(saved) if "steps" in saved else {"steps": [], "measured": []}
        measured = history["measured"]
        return {
            "unit": self.unit,
            "members": list(self.counted),
            "scores": self.result.get("scores"),
            "marks": {"kept": self.kept, "missed": self.result.get("missed")},
            "loss": [(one["step"], one["loss"]) for one in measured if one["loss"] is not None],
            "accuracy": [(one["step"], one["accuracy"]) for one in measured if one["accuracy"] is not None],
            "batches": [(one["step"] + 1, one["loss"]) for one in history["steps"] if one["loss"] is not None],
        }


def without_folders(home: Home, config: NodeConfig | None = None) -> Callable[[str], str]:
    """Shortens each path in a text to its last name, and hides that of a table. The home's folders may have spaces."""
    named = () if config is None else (config.table, config.test_table, config.task, config.data_dir)
    files = [home.config, *(home.path / name for name in named if name)]
    known = {str(folder) for file in files for each in (file, file.resolve()) for folder in each.parents}
    spaced = sorted((folder for folder in known if " " in folder), key=len, reverse=True)

    def plain(text: str) -> str:
        for folder in spaced:
            text = text.replace(f"{folder}/", "/")
        text = _FOLDERS.sub("", text)
        for table, word in zip(named, ("the table", "the test table"), strict=False):
            text = re.sub(rf"(?<![\w.-]){re.escape(Path(table).name)}(?![\w-])", word, text) if table else text
        return text

    return plain


def joining(result: ResultJson, plain: Callable[[str], str], notes: Iterable[str]) -> JoiningJson | None:
    """Returns the site's comparison with training alone, with these notes on its data, or None if it made none."""
    if not isinstance(comparison := result.get("comparison"), dict):
        return None
    site: JoinedSiteJson = {
        "name": result["name"],
        "samples": result.get("samples"),
        "comparison": comparison | {"advice": [plain(line) for line in comparison.get("advice") or ()]},
        "data_notes": [plain(note) for note in notes],
    }
    return {"measure": comparison.get("measure"), "sites": [site], "all": None}


def _early_end(home: Home, result: ResultJson, last: LastStatus | None) -> EarlyEnd | None:
    state = read_record(home).state
    if last is not None:
        return EarlyEnd(state, last.status["step"], date(last.at), last.status["evaluated_step"])
    if state == "removed":
        return EarlyEnd(state, step_of(home.checkpoint) or 0, date(result.get("last_step_at")))
    return None


def date(seconds: float | None) -> str | None:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC") if seconds else None


def _contributions(home: Home, genesis: Genesis) -> ContributionsJson | None:
    """Returns the record that `export` writes beside the model."""
    from p2pnode.export.contributions import contributions_in  # it loads torch

    with suppress(P2PNodeError):  # the report names a damaged certificate in its own section
        step = step_of(home.checkpoint) or genesis.training.steps
        if (record := contributions_in(home, genesis, step)) is not None:
            return record.as_json()
    return None


def _certificate(home: Home, genesis: Genesis) -> Verified | str:
    """It is checked against the home's model now, so that the report does not vouch for a changed file."""
    if not exists(home.model_certificate):
        return "no quorum of the members signed this site's model"
    if not exists(home.model):
        return "its file is missing. Remedy: start the node again to write it anew"
    from p2pnode.node.rounds.certified.certificate import verify_model  # it loads torch

    try:
        return verify_model(home.model, genesis, home.model_certificate)
    except P2PNodeError as error:
        return str(error)
