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
from typing import Any

from p2pnode import compat
from p2pnode.cli.inspect import left_out, left_out_page, site_page, study
from p2pnode.cli.inspect.runs import chosen_run, refuse_choice
from p2pnode.cli.inspect.site_report import read_results, site_report
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.errors import ConfigError
from p2pnode.monitoring.dashboard import ASSETS, plotly_file
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.run_sets import main_run
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_bytes
from p2pnode.testbed.experiments.results import FILE, Record, records_in
from p2pnode.testbed.experiments.summary import Spread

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
) -> dict[str, Any]:
    """As `write`, and write the study's first table to `csv`.

    Returns the paths, and any such table and figures on the runs that each leave a site out.
    """
    home = Home(folder)
    if home.config.exists():
        home = chosen_run(folder, run or _main_run(home), step)
    else:
        refuse_choice(folder, run, step)
    data = _load(folder, home)
    html, table = _page(data), data.get("study_table")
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
    made = {"report": str(out), "csv": csv and str(csv), "study_table": table, "left_out": data.get("left_out")}
    return {key: value for key, value in made.items() if value is not None}


def _main_run(home: Home) -> int | None:
    """Returns the number of the main run, if the home's genesis is that of a run which leaves a site out.

    Raises:
        ConfigError: if the home no longer has that run.
    """
    genesis = genesis_in(home.genesis)
    if genesis is None or genesis.left_out is None:
        return None
    if (main := main_run(home, genesis)) is None:
        raise ConfigError(
            f"{home.path}: it is in the run without {genesis.left_out.member}, and does not have the main run",
            remedy=f"choose a run by --run; `p2pnode runs {home.path}` lists them",
            code="report.no-main-run",
        )
    return main.number


def _load(folder: Path, home: Home) -> dict[str, Any]:
    summary = NetworkFolder(folder).summary
    if summary.exists():
        return {"kind": "testnet", "title": folder.name, **_testnet(folder)}
    if (folder / FILE).exists():
        return {"kind": "experiment", "title": folder.name, **_experiment(folder / FILE)}
    if home.result.exists():
        genesis = genesis_in(home.genesis)
        return {"kind": "site", **site_report(home), **_left_out([Home(folder)], genesis)}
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


def _testnet(folder: Path) -> dict[str, Any]:
    def read(file: Path) -> dict[str, Any]:
        return read_results(file, "run the testnet again")

    summary = read(NetworkFolder(folder).summary)
    histories = {node["name"]: Home(folder / node["name"]).history for node in summary["honest"]}
    homes = [Home(folder / name) for name in histories]
    # A node that was killed has none.
    return {
        "summary": summary,
        "histories": {name: compat.upgrade_history(read(file)) for name, file in histories.items() if file.exists()},
        "study_table": study.of_testnet(folder, list(histories)),
        **_left_out(homes, _last_genesis(folder, homes)),
    }


def _last_genesis(folder: Path, homes: Sequence[Home]) -> Genesis | None:
    """Returns the genesis with which a testnet's run has ended. It differs from the first one after an early stop."""
    first = genesis_in(NetworkFolder(folder).genesis)
    if first is None:
        return None
    runs = (run for home in homes if (run := Runs(home).of(first)) is not None and run.finished)
    return next((run.genesis for run in runs), first)


def _left_out(homes: Sequence[Home], genesis: Genesis | None) -> dict[str, Any]:
    content = None if genesis is None else left_out.of_homes(homes, genesis)
    return {} if content is None else {"left_out": content}


def _experiment(file: Path) -> dict[str, Any]:
    """The cells of the grid, each with its accuracies over the seeds."""
    records = _records(file)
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


def _flat(trial: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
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


def _cell(down: str, column: str, records: Sequence[Record]) -> dict[str, Any]:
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


def _page(data: Mapping[str, Any]) -> str:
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
        "LEFTOUT": left_out_page.sections(data.get("left_out")),
        "STUDY": site_page.study_table(data.get("study_table")),
        "CLOSING": "",
        "POLICY": f"default-src 'none'; script-src {hashes}; style-src 'unsafe-inline'; img-src data: blob:",
        "STYLE": (ASSETS / "page.css").read_text(encoding="utf-8"),
        "DATA": dump_json(data).replace("<", "\\u003c"),  # no text can end the script element
        "SCRIPTS": "\n".join(f"<script>{text}</script>" for text in texts),
    }
    if site := data.get("site"):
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
