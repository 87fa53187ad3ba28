"""Makes one self-contained HTML file from the output folder of a testnet or an experiment, or from a site's home.

It draws with the scripts of the node's status page. The text of a site's report needs none.
"""

import base64
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from hashlib import sha256
from html import escape
from pathlib import Path
from typing import TypeAlias

from p2pnode import compat
from p2pnode.cli.inspect import left_out, left_out_page, site_page, study
from p2pnode.cli.inspect.runs import chosen_run, refuse_choice
from p2pnode.cli.inspect.site_report import read_results, site_report
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.errors import ConfigError
from p2pnode.monitoring.dashboard import ASSETS, plotly_file
from p2pnode.outputs.history import as_history
from p2pnode.outputs.left_out import LeftOutJson
from p2pnode.outputs.report import CellJson, ExperimentReportJson, ReportJson, SiteReportJson, TestnetReportJson
from p2pnode.outputs.study import StudyTableJson
from p2pnode.outputs.summary import as_summary
from p2pnode.storage.homes.default_run import NoMainRun, default_run
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_bytes
from p2pnode.testbed.experiments.results import FILE, Record, records_in
from p2pnode.testbed.experiments.summary import Spread

_Data: TypeAlias = SiteReportJson | TestnetReportJson | ExperimentReportJson

_SCRIPTS = ("draw.js", "joining.js", "scores.js", "site.js", "report.js")

_ACROSS = "attack"
"""The setting for the columns, if it varies."""

_ALWAYS_SHOWN = ("recipe", "rule", _ACROSS)
"""Settings shown whenever they vary, even if they follow from others."""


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
    if home.config.exists():
        home = chosen_run(folder, run or _default_run(home), step)
    else:
        refuse_choice(folder, run, step)
    data = _load(folder, home)
    table, left = (None, None) if data["kind"] == "experiment" else (data["study_table"], data.get("left_out"))
    html = _page(data, table, left)
    out = out or home.result.with_name(home.report.name)
    if csv is not None:
        if csv.resolve() == out.resolve():
            raise ConfigError(
                f"--csv {csv}: that is the file of the report",
                remedy="choose another file",
                code="report.csv-is-report",
            )
        study.write_csv(table, folder, csv)
    try:
        out.write_text(html, encoding="utf-8")
    except OSError as error:
        raise ConfigError(
            f"--out {out}: {error.strerror}", remedy="choose another file", code="file.not-writable"
        ) from error
    made: ReportJson = {"report": str(out)}
    if csv is not None:
        made["csv"] = str(csv)
    if table is not None:
        made["study_table"] = table
    if left is not None:
        made["left_out"] = left
    return made


def _default_run(home: Home) -> int | None:
    """Returns `default_run`. Its refusal gets this command's own code, and a remedy that suits a report."""
    try:
        return default_run(home)
    except NoMainRun as error:
        raise ConfigError(
            f"{home.path}: it is in the run without {error.member}, and does not have the main run",
            remedy=f"choose a run by --run; `p2pnode runs {home.path}` lists them",
            code="report.no-main-run",
        ) from error


def _load(folder: Path, home: Home) -> _Data:
    summary = NetworkFolder(folder).summary
    if summary.exists():
        return _testnet(folder)
    if (folder / FILE).exists():
        return _experiment(folder)
    if home.result.exists():
        genesis = genesis_in(home.genesis)
        content = site_report(home)
        data: SiteReportJson = {
            "kind": "site",
            "title": content["title"],
            "joining": content["joining"],
            "site": content["site"],
            "study_table": content["study_table"],
        }
        _add_left_out(data, [Home(folder)], genesis)
        return data
    if home.config.exists():
        remedy = f"run the node to its end{Runs(Home(folder)).or_finished()}"
        raise ConfigError(
            f"{home.result}: missing, as this run has not finished", remedy=remedy, code="report.run-not-finished"
        )
    raise ConfigError(
        f"{folder}: neither {summary.name} of a finished testnet nor {FILE} of an experiment",
        remedy="name the output folder of one, or the home of one site",
        code="report.no-results",
    )


def _testnet(folder: Path) -> TestnetReportJson:
    remedy = "run the testnet again"
    summary = as_summary(read_results(NetworkFolder(folder).summary, remedy))
    homes = {node["name"]: Home(folder / node["name"]) for node in summary["honest"]}
    data: TestnetReportJson = {
        "kind": "testnet",
        "title": folder.name,
        "summary": summary,
        "histories": {
            name: as_history(compat.upgrade_history(read_results(home.history, remedy)))
            for name, home in homes.items()
            if home.history.exists()  # a node that was killed has none
        },
        "study_table": study.of_testnet(folder, list(homes)),
    }
    _add_left_out(data, [*homes.values()], _last_genesis(folder, [*homes.values()]))
    return data


def _last_genesis(folder: Path, homes: Sequence[Home]) -> Genesis | None:
    """Returns the genesis with which a testnet's run has ended. It differs from the first one after an early stop."""
    first = genesis_in(NetworkFolder(folder).genesis)
    if first is None:
        return None
    runs = (run for home in homes if (run := Runs(home).of(first)) is not None and run.finished)
    return next((run.genesis for run in runs), first)


def _add_left_out(data: SiteReportJson | TestnetReportJson, homes: Sequence[Home], genesis: Genesis | None) -> None:
    if genesis is not None and (content := left_out.of_homes(homes, genesis)) is not None:
        data["left_out"] = content


def _experiment(folder: Path) -> ExperimentReportJson:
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


def _cell(down: str, column: str, records: Sequence[Record]) -> CellJson:
    results = [record.outcome for record in records if record.outcome is not None]
    return {
        "down": down,
        "column": column,
        "seeds": len(results),
        "failed": len(records) - len(results),
        "mean": _pair(Spread.of([result.mean for result in results])),
        "worst": _pair(Spread.of([result.worst for result in results])),
        "curves": [result.curve for result in results],
    }


def _pair(spread: Spread | None) -> tuple[float, float | None] | None:
    return None if spread is None else (spread.mean, spread.std)


def _page(data: _Data, table: StudyTableJson | None, left: LeftOutJson | None) -> str:
    """The HTML with all data and scripts, and a policy that allows only these scripts."""
    scripts = filter(None, [plotly_file()])
    texts = [file.read_text(encoding="utf-8") for file in (*scripts, *(ASSETS / name for name in _SCRIPTS))]
    hashes = " ".join(f"'sha256-{base64.b64encode(sha256(text.encode()).digest()).decode()}'" for text in texts)
    page = (ASSETS / "index.html").read_text(encoding="utf-8")
    parts = {
        "SECTIONS": page[page.index(_section("distance")) : page.index("</main>")],
        "TITLE": escape(data["title"]),
        "SETTING": "",
        "NOSCRIPT": "This report needs JavaScript.",
        "OPENING": page[page.index(_section("scores")) : page.index(_section("course"))],
        "LEFTOUT": left_out_page.sections(left),
        "STUDY": site_page.study_table(table),
        "CLOSING": "",
        "POLICY": f"default-src 'none'; script-src {hashes}; style-src 'unsafe-inline'; img-src data: blob:",
        "STYLE": (ASSETS / "page.css").read_text(encoding="utf-8"),
        "DATA": dump_json(data).replace("<", "\\u003c"),  # no text can end the script element
        "SCRIPTS": "\n".join(f"<script>{text}</script>" for text in texts),
    }
    if data["kind"] == "site" and (site := data["site"]):
        parts |= {
            "SETTING": escape(site_page.setting(site)),
            "NOSCRIPT": "The charts, and the details of a comparison with training alone, need JavaScript.",
            "OPENING": site_page.opening(data["title"], site, data["joining"]),
            "CLOSING": site_page.closing(data["title"], site),
        }
    frame = (ASSETS / "report.html").read_text(encoding="utf-8")
    return re.sub(r"@([A-Z]+)@", lambda found: parts[found[1]], frame)


def _section(name: str) -> str:
    return f'  <section aria-labelledby="{name}-heading"'
