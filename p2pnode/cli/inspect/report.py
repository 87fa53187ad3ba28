"""Makes one self-contained HTML file from the output folder of a testnet or an experiment, or from a site's home.

It draws with the scripts of the node's status page. The text of a site's report needs none.
"""

import base64
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from html import escape
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pnode.cli.failures import failure_near
from p2pnode.cli.inspect import (
    estimates_page,
    left_out,
    left_out_page,
    methods,
    preferred_page,
    roc_page,
    site_page,
    study,
)
from p2pnode.cli.inspect.markup import Html, joined, section, tag, with_code
from p2pnode.cli.inspect.runs import chosen_run, refuse_choice
from p2pnode.cli.inspect.site_report import SiteRun, joining, read_results, site_result, without_folders
from p2pnode.cli.inspect.testnet_folder import REMEDY, TestnetFolder, names_of_home
from p2pnode.cli.rendering.left_out import expectation
from p2pnode.cli.rendering.names import Names
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.findings import Finding
from p2pnode.legacy.keys import present_history
from p2pnode.monitoring.dashboard import ASSETS, plotly_file
from p2pnode.monitoring.headlines import Observation, headlines
from p2pnode.monitoring.members.words import account_in
from p2pnode.monitoring.situation.words import unit_of
from p2pnode.node.endings.last_status import LastStatus
from p2pnode.node.endings.record import read_record
from p2pnode.outputs.comparison import RocJson
from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.outputs.left_out import LeftOutJson
from p2pnode.outputs.preferred import PreferredJson
from p2pnode.outputs.report import ReportJson
from p2pnode.outputs.study import StudyTableJson
from p2pnode.outputs.summary import NewtonJson, SummaryJson
from p2pnode.sitedata.fit_record import read_fit
from p2pnode.sitedata.study_table import ALL_SITES
from p2pnode.storage.homes.default_run import NoMainRun, default_run
from p2pnode.storage.homes.model_record import ending_of
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json
from p2pnode.system.overwriting import head, require_replaceable
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_bytes
from p2pnode.system.user_text import quoted
from p2pnode.testbed.experiments import FILE

if TYPE_CHECKING:
    from p2pnode.testbed.experiments.results import Record

_SCRIPTS = ("draw.js", "joining.js", "scores.js", "site.js", "report.js")

_FIGURES = ("mean", "worst", "loss", "honest_diameter", "reached")

_ACROSS = "attack"
"""The setting for the columns, if it varies."""

_ALWAYS_SHOWN = ("recipe", "rule", _ACROSS)
"""Settings shown whenever they vary, even if they follow from others."""


@dataclass
class _Report:
    """Holds the parts of a report. The page opens with those of a study, which an author takes into a paper.

    Args:
        data: what the page's scripts draw.
        parts: the text for the places in `report.html` that only this kind of report fills.
        first_lines, last_lines: they stand below the title, before and after the headlines of a study.
        no_estimates: the reason if a run on tables has none.
        curves: the ROC curves by the site whose test rows they are of.
        version: the version of p2pnode that ran the study, if that is known.
        failure: the cause and the remedy if the run has failed.
        stopped: the step and the time of the last known state, if the run has no result.
    """

    genesis: Genesis | None = None
    names: Names = field(default_factory=Names)
    data: dict[str, Any] = field(default_factory=dict)
    parts: dict[str, str] = field(default_factory=dict)
    first_lines: str = ""
    last_lines: str = ""
    estimates: EstimatesJson | None = None
    no_estimates: str | None = None
    left_out: LeftOutJson | None = None
    preferred: dict[str, PreferredJson] = field(default_factory=dict)
    table: StudyTableJson | None = None
    curves: dict[str, list[RocJson]] = field(default_factory=dict)
    version: str | None = None
    newton: NewtonJson | None = None
    failure: str | None = None
    stopped: str | None = None

    def read_estimates(self, read: Callable[[], EstimatesJson], home: Home) -> None:
        """Keeps the estimates of a run on tables, or else the reason without the folders of `home`."""
        if self.genesis is not None and self.genesis.training.is_of_tables:
            try:
                self.estimates = read()
            except P2PNodeError as error:
                about_home = error.code.startswith("estimates.")  # its text begins with the home's path
                reason = str(error).partition(": ")[2] if about_home else f"the estimates cannot be shown: {error}"
                self.no_estimates = without_folders(home)(reason)

    def for_scripts(self) -> dict[str, object]:
        outcomes = self.names.outcomes
        return {
            "sites": self.names.sites,
            "outcomes": outcomes,
            "negative": next(iter(outcomes)) if len(outcomes) == 2 else None,
            "has_estimates": self.estimates is not None,
        }

    def methods(self) -> list[str]:
        if self.genesis is None or not self.genesis.training.is_of_tables:
            return []
        facts = self.estimates, self.table, self.left_out, self.version, self.newton
        return methods.paragraphs(self.genesis, self.names, *facts)

    def headlines(self) -> Html:
        """Returns the lines below the title. They keep the figure for a new site in sight above a long plot."""
        files = ", ".join(f"{node} has {file}" for node, file in self.names.tables.items())
        lines = {
            "estimates": self.estimates and estimates_page.headline(self.estimates),
            "left-out": self.left_out and expectation(self.left_out),
        }
        links = (tag("p", tag("a", text, href=f"#{name}"), class_="headline") for name, text in lines.items() if text)
        return joined(tag("p", f"The nodes and their tables: {files}.", class_="note") if files else "", *links)

    def sections(self) -> Html:
        parts, names = [], self.names
        if self.estimates is not None and self.genesis is not None and (schema := self.genesis.training.data):
            parts.append(estimates_page.forest(self.estimates, schema, names))
        if self.left_out is not None:
            parts.append(left_out_page.validation(self.left_out, names))
        parts.append(roc_page.curves(self.curves, names, has_set=self.left_out is not None))
        if self.estimates is not None:
            parts.append(estimates_page.rows_of_sites(self.estimates, names))
        if self.no_estimates is not None:
            parts.append(estimates_page.missing(self.no_estimates))
        parts.append(site_page.study_table(self.table, names))
        if paragraphs := self.methods():
            parts.append(section("methods", "Methods", *(tag("p", text) for text in paragraphs), id="methods"))
        return joined(*parts)


def write(folder: Path, out: Path | None = None, run: int | None = None, step: int | None = None) -> Path:
    """Write the report of a finished testnet or an experiment, by default to `report.html` in its folder.

    `run` and `step` choose among the runs of a site's home, as in `Runs.home_of`.

    Raises:
        ConfigError: if the folder has no results, or a file cannot be read or written.
    """
    return Path(make(folder, out, run, step)["report"])


def make(
    folder: Path, out: Path | None = None, run: int | None = None, step: int | None = None, csv: Path | None = None
) -> ReportJson:
    """As `write`, and write the study's first table to `csv`. Returns what `--json` prints."""
    home = Home(folder)
    if exists(home.config):
        home = chosen_run(folder, run or _default_run(home), step)
    else:
        refuse_choice(folder, run, step)
    found = _load(folder, home)
    html = _page(found)
    if out is not None:
        require_replaceable(out, lambda file: b": p2pnode report</title>" in head(file), "--out")
    out = out or home.result.with_name(home.report.name)
    if csv is not None:
        if csv.resolve() == out.resolve():
            raise ConfigError(
                f"--csv {csv}: that is the file of the report",
                remedy="choose another file",
                code="report.csv-is-report",
            )
        study.write_csv(found.table, folder, csv)
    try:
        out.write_text(html, encoding="utf-8")
    except OSError as error:
        raise ConfigError(
            f"--out {out}: {error.strerror}", remedy="choose another file", code="file.not-writable"
        ) from error
    made: ReportJson = {"report": str(out)}
    if found.failure is not None:
        made["failure"] = found.failure
    if found.stopped is not None:
        made["stopped"] = found.stopped
    if found.preferred:
        made["preferred"] = found.preferred
    if csv is not None:
        made["csv"] = str(csv)
    if found.table is not None:
        made["study_table"] = found.table
    if found.left_out is not None:
        made["left_out"] = found.left_out
    if found.estimates is not None:
        made["estimates"] = found.estimates
    if paragraphs := found.methods():
        made["methods"] = paragraphs
    return made


def _default_run(home: Home) -> int | None:
    """Returns `default_run`. Its refusal gets this command's own code, and a remedy that suits a report."""
    try:
        return default_run(home)
    except NoMainRun as error:
        raise ConfigError(
            f"{home.path}: it is in the run without {error.member}, and does not have the main run",
            remedy=f"choose a run by --run; `p2pnode runs {quoted(home.path)}` lists them",
            code="report.no-main-run",
        ) from error


def _load(folder: Path, home: Home) -> _Report:
    summary = NetworkFolder(folder).summary
    if exists(summary):
        return _testnet(TestnetFolder(folder))
    if exists(folder / FILE):
        return _Report(data=_reworded(_experiment(folder), without_folders(home)))
    if (record := read_record(home)).has_result:
        return _site(folder, home)
    genesis = genesis_in(home.genesis) if exists(home.config) and record.state != "running" else None
    if genesis is not None and (last := LastStatus.load(home, genesis)) is not None:
        return _site(folder, home, last)
    if exists(home.config):
        text, remedy = "has not finished", f"run the node to its end{Runs(Home(folder)).or_finished()}"
        if (error := record.last_error) is not None:
            text = f"{'has failed' if record.cause else text}: {error.text}"
            remedy = error.remedy or f"remove the cause, and {remedy}"
        raise ConfigError(f"{home.result}: missing, as this run {text}", remedy=remedy, code="report.run-not-finished")
    first = NetworkFolder(folder).genesis
    if (genesis := genesis_in(first)) and (failure := failure_near(genesis.network.hex(), first)):
        stored = Finding.of("run.failed", "bad", failure)
        raise ConfigError(
            f"{summary}: missing, and the run has failed at {stored.text}",
            remedy=stored.remedy or "remove the cause, and run the network again",
            code="report.no-results",
        )
    raise ConfigError(
        f"{folder}: neither {summary.name} of a finished testnet nor {FILE} of an experiment",
        remedy="name the output folder of one, or the home of one site",
        code="report.no-results",
    )


def _reworded(value: Any, change: Callable[[str], str]) -> Any:  # noqa: ANN401  any JSON
    """Returns the JSON with each text changed, so that no key needs a decision whether it may hold a path."""
    if isinstance(value, dict):
        return {key: _reworded(each, change) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_reworded(each, change) for each in value]
    return change(value) if isinstance(value, str) else value


def _site(folder: Path, home: Home, last: LastStatus | None = None) -> _Report:
    """A run without a result has no study. Its error is for the terminal only, as it may quote the site's data."""
    config = NodeConfig.load(home.config) if exists(home.config) else None
    result, genesis, record = site_result(home, config, last), genesis_in(home.genesis), read_record(home)
    run = SiteRun(home, config, result, last) if exists(home.genesis) else None
    found = _Report(None if last else genesis, names_of_home(folder, genesis), failure=record.cause)
    notes = () if run else result.get("data_notes", ())  # A run has them among its warnings.
    compared = joining(result, without_folders(home, config), notes)
    found.data = {"kind": "site", "title": result["name"], "joining": compared, "site": run and run.for_charts()}
    if run is None:
        found.first_lines = _failure_line(found.failure)
        return found
    words, state = site_page.outcome(run)
    if last is None:
        _read_study(found, run, Home(folder))
    else:
        found.stopped = words
        if (error := record.last_error) is not None and error.message != record.cause:
            found.stopped += f" The cause: {error.message}"
    found.parts = {
        "SETTING": escape(site_page.setting(run)),
        "NOSCRIPT": "The charts, and the details of a comparison with training alone, need JavaScript.",
        "OPENING": site_page.opening(run, found.names),
        "CLOSING": site_page.closing(run),
    }
    found.last_lines = site_page.account_notice(run.account, run.unit)
    line = tag("p", tag("a", with_code(words), href="#summary-heading"), class_=f"state {state}")
    if run.early_end:
        found.first_lines = line
    elif found.sections() and state != "good":  # the section with these words comes after those of the study
        found.last_lines += line
    return found


def _read_study(found: _Report, run: SiteRun, whole_home: Home) -> None:
    from p2pnode.export.estimates import read_estimates

    found.read_estimates(lambda: read_estimates(run.home), run.home)
    found.table = study.of_site(run.home, run.genesis, run.name, found.estimates)
    found.left_out = left_out.of_homes([whole_home], run.genesis)
    found.preferred = preferred_page.of_homes({run.name: whole_home}, run.genesis)
    found.version, found.curves = run.result.get("version"), {run.name: run.result.get("roc") or []}
    if run.genesis.training.newton:
        with suppress(ConfigError):  # the section of the estimates names a damaged record
            fit = read_fit(run.home, run.genesis).model
            found.newton = {"converged": fit.converged, "steps": fit.steps}


def _failure_line(failure: str | None) -> str:
    if failure is None:
        return ""
    words = f"The run failed: {without_folders(Home(Path()))(failure).rstrip('.')}."
    return tag("p", with_code(words), class_="state banned")


def _testnet(testnet: TestnetFolder) -> _Report:
    plain = without_folders(Home(testnet.path))
    summary: SummaryJson = _reworded(testnet.summary, plain)
    found = _Report(testnet.genesis, testnet.names(testnet.genesis), left_out=testnet.left_out())
    found.preferred, found.failure = preferred_page.of_homes(testnet.homes, testnet.genesis), testnet.failure
    found.read_estimates(testnet.estimates, Home(testnet.path))
    found.table = study.of_testnet(testnet.path, list(testnet.homes), found.estimates)
    found.version, found.newton = summary.get("version"), summary.get("newton")
    # The names of classes must stay those of the schema, also if they look like paths.
    found.curves = {
        node["name"]: node.get("roc") or [] for node in testnet.summary["honest"] if node.get("calibration")
    }
    if "joining" in summary and (everyone := testnet.summary["joining"].get("all")) and len(found.curves) > 1:
        found.curves[ALL_SITES] = everyone.get("roc", [])
    histories = {
        name: _reworded(present_history(read_results(home.history, REMEDY)), plain)
        # The report opens with the first node's view, which should reach to the end.
        for name, home in sorted(testnet.homes.items(), key=lambda pair: not exists(pair[1].result))
        if exists(home.history)  # a node that was killed has none
    }
    kept = {run.path.name: end.round for run in testnet.runs if (end := ending_of(run)) and end.is_chosen}
    found.data = {"kind": "testnet", "title": testnet.path.name, "summary": summary, "kept": kept}
    found.data["histories"] = histories
    found.first_lines = _failure_line(found.failure)
    for one in headlines([Observation(one["name"], verdicts=one.get("verdicts") or ()) for one in summary["honest"]]):
        found.last_lines += tag("p", with_code(f"{one['kind'].capitalize()}: {one['text']}"), class_="state late")
    scores = next((history.get("scores") for history in histories.values()), None)
    found.last_lines += site_page.account_notice(account := account_in(summary), unit_of(scores))
    found.parts["CLOSING"] = site_page.account_section(account)
    for name, history in islice(histories.items(), 1):
        found.parts["OPENING"] = site_page.scores_section(scores, name, history["members"], None, found.names)
    return found


def _experiment(folder: Path) -> dict[str, object]:
    """The cells of the grid, each with its accuracies over the seeds."""
    records = _records(folder / FILE)
    flat = [_flat(record.trial) for record in records]
    names = sorted({name for trial in flat for name in trial})
    varying = [name for name in names if len({trial.get(name, "–") for trial in flat}) > 1]
    varied = _independent(flat, [name for name in varying if name != "seed"])
    across = _ACROSS if _ACROSS in varied else (varied[-1] if varied else "")
    cells: dict[tuple[str, str], list[Record]] = defaultdict(list)
    for record, trial in zip(records, flat, strict=True):
        down = ", ".join(f"{name} {trial[name]}" for name in varied if name != across and name in trial)
        cells[down, trial.get(across, "")].append(record)
    return {
        "kind": "experiment",
        "title": folder.name,
        "setting": {name: flat[0][name] for name in names if name not in varying} if flat else {},
        "across": across,
        "cells": [_cell(down, column, found) for (down, column), found in sorted(cells.items())],
    }


def _independent(flat: Sequence[Mapping[str, str]], varied: list[str]) -> list[str]:
    """The settings that are needed to distinguish the cells."""

    def cells(names: Sequence[str]) -> int:
        return len({tuple(trial.get(name) for name in names) for trial in flat})

    needed = varied
    for name in varied:
        others = [other for other in needed if other != name]
        if name not in _ALWAYS_SHOWN and cells(others) == cells(needed):
            needed = others
    return needed


def _records(file: Path) -> list[Record]:
    """The last valid record of each trial, also where it ran again with other code."""
    from p2pnode.testbed.experiments.results import records_in  # it loads the simulator

    records = records_in(read_bytes(file, RESULTS_BYTES_MAX, "make it readable"), file)
    latest = {dump_json(record.trial, sort_keys=True): record for record in records}
    return list(latest.values())


def _flat(trial: Mapping[str, object], prefix: str = "") -> dict[str, str]:
    """The settings as texts, with dotted names."""
    flat: dict[str, str] = {}
    for name, value in trial.items():
        if isinstance(value, Mapping):
            flat |= _flat(value, f"{prefix}{name}.")
        elif isinstance(value, list | tuple):
            flat[prefix + name] = ", ".join(map(str, value)) or "none"
        else:
            flat[prefix + name] = f"{value:g}" if isinstance(value, float) else str(value)
    return flat


def _cell(down: str, column: str, records: Sequence[Record]) -> dict[str, object]:
    """The trials that differ only in their seed. A figure is its mean over them, with the standard deviation."""
    from p2pnode.testbed.experiments.summary import Spread, metric_in

    results = [record.outcome for record in records if record.outcome is not None]
    spreads = {name: Spread.of([getattr(result, name) for result in results]) for name in _FIGURES}
    return {
        "down": down,
        "column": column,
        "seeds": len(results),
        "failed": len(records) - len(results),
        "metric": metric_in(results),
        "curves": [result.curve for result in results],
        **{name: None if one is None else (one.mean, one.std) for name, one in spreads.items()},
    }


def _page(found: _Report) -> str:
    """The HTML with all data and scripts, and a policy that allows only these scripts."""
    texts = [file.read_text(encoding="utf-8") for file in (plotly_file(), *(ASSETS / name for name in _SCRIPTS))]
    hashes = " ".join(f"'sha256-{base64.b64encode(sha256(text.encode()).digest()).decode()}'" for text in texts)
    page = (ASSETS / "index.html").read_text(encoding="utf-8")
    of_study = preferred_page.notice(found.preferred, found.names) + found.headlines()
    data = dump_json(found.data | {"study": found.for_scripts()})
    parts = {
        "SECTIONS": page[page.index('  <section aria-labelledby="distance-heading"') : page.index("</main>")],
        "TITLE": escape(found.data["title"]),
        "NOSCRIPT": "This report needs JavaScript.",
        "HEADLINES": found.first_lines + of_study + found.last_lines,
        "STUDY": found.sections(),
        "ADDS": "" if found.left_out is None else left_out_page.additions(found.left_out, found.names),
        "POLICY": f"default-src 'none'; script-src {hashes}; style-src 'unsafe-inline'; img-src data: blob:",
        "STYLE": (ASSETS / "page.css").read_text(encoding="utf-8"),
        "DATA": data.replace("<", "\\u003c"),  # no text can end the script element
        "SCRIPTS": "\n".join(f"<script>{text}</script>" for text in texts),
        **found.parts,
    }
    frame = (ASSETS / "report.html").read_text(encoding="utf-8")
    return re.sub(r"@([A-Z]+)@", lambda place: parts.get(place[1], ""), frame)
