"""Gathers the content of a site's report: what its owner would show a superior.

The report leaves the site's machine, so it names no folder of it.
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pnode.cli.inspect import study
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.disclosure import disclosures
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import P2PNodeError
from p2pnode.legacy.formats import RESULTS
from p2pnode.legacy.keys import present_history, present_result
from p2pnode.monitoring.members.words import account_in
from p2pnode.monitoring.run_warnings import RunWarning, logged_warnings, with_result
from p2pnode.node.endings.last_status import LastStatus
from p2pnode.node.endings.record import read_record
from p2pnode.node.final_weights.own_runs import damaged_own, export_command
from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.outputs.export import ContributionsJson
from p2pnode.outputs.history import HistoryJson, as_history
from p2pnode.outputs.joining import JoinedSiteJson, JoiningJson
from p2pnode.outputs.preferred import VERDICT_CODE
from p2pnode.outputs.report import (
    CertificateJson,
    CurvesJson,
    EarlyEndJson,
    MemberJson,
    SiteContentJson,
    SiteJson,
    SiteOutcomeJson,
    SiteSettingJson,
    WarningJson,
)
from p2pnode.outputs.result import ResultJson, as_result
from p2pnode.storage.homes.model_record import Ending, as_recorded, ending_of
from p2pnode.storage.homes.run_files import step_of
from p2pnode.storage.homes.run_sets import stating_its_set
from p2pnode.system.files import exists
from p2pnode.system.network_name import network_name
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json

_KEY_DIGITS = 16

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


def site_report(home: Home, estimates: EstimatesJson | None = None, last: LastStatus | None = None) -> SiteContentJson:
    """The data of the report on a finished run, or on the `last` status of another. A part without files is None.

    Raises:
        ConfigError: if a file is damaged.
    """
    ending = None if last else ending_of(home)
    stored = as_recorded(read_results(home.result), ending) if last is None else last.result
    result = as_result(present_result(stored))
    config = NodeConfig.load(home.config) if exists(home.config) else None
    plain = without_folders(home, config)
    result.setdefault("name", home.path.resolve().name if config is None else config.name)
    saved = read_results(home.history) if exists(home.history) else {}
    history = as_history(present_history(saved)) if "steps" in saved else None
    site: SiteJson | None = None
    study_table = None
    if exists(home.genesis):
        genesis = load_genesis(home, config)
        logged = logged_warnings(home, genesis)
        early_end = _early_end(home, result, last)
        site = {
            **_setting(genesis, plain),
            **_outcome(result, ending, plain),
            "export": _export(home, result, plain),
            "early_end": early_end,
            "members": _members(genesis, result),
            "contributions": None if last else _contributions(home, genesis),
            "curves": None if history is None else _curves(history),
            "warnings": _warnings(logged.found, result, plain),
            "all_warnings": logged.whole,
            "certificate": None if early_end else _certificate(home, genesis, plain),
            "leaves": [
                {"topic": one.topic, "text": one.text} for one in disclosures(stating_its_set(home, genesis), config)
            ],
        }
        study_table = None if last else study.of_site(home, genesis, result["name"], estimates)
        result["data_notes"] = []  # they are among the warnings
    return {"title": result["name"], "joining": _joining(result, plain), "site": site, "study_table": study_table}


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


def _joining(result: ResultJson, plain: Callable[[str], str]) -> JoiningJson | None:
    if not isinstance(comparison := result.get("comparison"), dict):
        return None
    site: JoinedSiteJson = {
        "name": result["name"],
        "samples": result.get("samples"),
        "comparison": comparison | {"advice": [plain(line) for line in comparison.get("advice") or ()]},
        "data_notes": [plain(note) for note in result.get("data_notes", ())],
    }
    return {"measure": comparison.get("measure"), "sites": [site], "all": None}


def _setting(genesis: Genesis, plain: Callable[[str], str]) -> SiteSettingJson:
    training, recipe = genesis.training, genesis.resolved_recipe
    target = None if training.data is None else training.data.target
    return {
        "network": network_name(genesis.network),
        "task": plain(training.task) if target is None else f"predicting {target.name} from a table",
        "recipe": recipe.name,
        "rule": "secure aggregation of bounded updates" if recipe.collusion else recipe.exchanges[0].rule,
        "f": genesis.f,
        "left_out": genesis.left_out_name,
        "unit": "step" if recipe.consensus is None else "round",
        "steps": training.steps,
        "local_steps": recipe.local_steps,
        "settings": ", ".join(f"{name} = {value}" for name, value in (training.setting or {}).items()),
    }


def _outcome(result: ResultJson, ending: Ending | None, plain: Callable[[str], str]) -> SiteOutcomeJson:
    failure = result.get("failure")
    return {
        "began": _date(result.get("first_step_at")),
        "ended": _date(result.get("last_step_at")),
        "failure": None if failure is None else plain(failure),
        "round": None if ending is None else ending.chosen_round,
        "choice": result.get("choice"),
        "calibration": result.get("calibration"),
        "roc": result.get("roc"),
        "version": result.get("version"),
        "skipped": result.get("skipped"),
        "seen": result.get("seen"),
        "missed": result.get("missed"),
        "account": account_in(result),
        "accuracy": result.get("accuracy"),
        "loss": result.get("loss"),
        "metrics": result.get("metrics"),
        "samples": result.get("samples"),
        "privacy": result.get("privacy"),
        "bytes_sent": result.get("bytes_sent"),
        "scores": result.get("scores"),
    }


def _export(home: Home, result: ResultJson, plain: Callable[[str], str]) -> str | None:
    if not (choice := result.get("choice")):
        return None
    lost = damaged_own(home).get(choice["take"])
    return plain(lost) if lost else f"`{export_command(home, choice, 'HOME')}` writes it"


def _early_end(home: Home, result: ResultJson, last: LastStatus | None) -> EarlyEndJson | None:
    state = read_record(home).state
    if last is not None:
        scored = last.status["evaluated_step"]
        return {"state": state, "step": last.status["step"], "at": _date(last.at), "scored_step": scored}
    if state == "removed":
        step = step_of(home.checkpoint) or 0
        return {"state": state, "step": step, "at": _date(result.get("last_step_at")), "scored_step": None}
    return None


def _date(seconds: float | None) -> str | None:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC") if seconds else None


def _members(genesis: Genesis, result: ResultJson) -> list[MemberJson]:
    """The present members, and then those that left during the run."""
    keys = {member.name: member.public_key[:_KEY_DIGITS] for member in genesis.members}
    aggregated = result.get("aggregated", {})
    # A round also lists members that abstained.
    counted = aggregated if genesis.resolved_recipe.consensus is None else result.get("included", aggregated)
    return [{"name": name, "key": keys.get(name), "counted": counted.get(name, 0)} for name in {**keys, **aggregated}]


def _contributions(home: Home, genesis: Genesis) -> ContributionsJson | None:
    """Returns the record that `export` writes beside the model."""
    from p2pnode.export.contributions import contributions_in  # it loads torch

    with suppress(P2PNodeError):  # the report names a damaged certificate in its own section
        step = step_of(home.checkpoint) or genesis.training.steps
        if (record := contributions_in(home, genesis, step)) is not None:
            return record.as_json()
    return None


def _curves(history: HistoryJson) -> CurvesJson:
    measured, steps = history["measured"], history["steps"]
    return {
        "loss": [(one["step"], one["loss"]) for one in measured if one["loss"] is not None],
        "accuracy": [(one["step"], one["accuracy"]) for one in measured if one["accuracy"] is not None],
        "batches": [(one["step"] + 1, one["loss"]) for one in steps if one["loss"] is not None],
    }


def _warnings(logged: Iterable[RunWarning], result: ResultJson, plain: Callable[[str], str]) -> list[WarningJson]:
    return [
        {
            "event": one.event,
            "code": one.finding.code,
            "text": "" if one.finding.message == one.event else plain(one.finding.message),
            "step": one.step,
            "times": one.times,
        }
        for one in with_result(logged, result)
        if one.finding.verdict != "bad" and one.finding.code != VERDICT_CODE  # the report opens with these
    ]


def _certificate(home: Home, genesis: Genesis, plain: Callable[[str], str]) -> CertificateJson | None:
    """It is checked against the home's model now, so that the report does not vouch for a changed file."""
    if not genesis.ends_certified:
        return None
    if not exists(home.model_certificate):
        return {"problem": "no quorum of the members signed this site's model"}
    if not exists(home.model):
        return {"problem": "its file is missing. Remedy: start the node again to write it anew"}
    from p2pnode.node.rounds.certified.certificate import verify_model  # it loads torch

    try:
        found = verify_model(home.model, genesis, home.model_certificate)
    except P2PNodeError as error:
        return {"problem": plain(str(error))}
    return {"problem": None, "digest": found.digest, "signers": found.signers, "own": found.uncovered}
