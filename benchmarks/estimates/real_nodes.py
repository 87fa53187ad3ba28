"""Runs generated and public tables on real nodes, by `p2pnode testnet`."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.accuracy.hospitals import SITES, tutorial_schema
from benchmarks.app import BenchFailed, run_p2pnode
from benchmarks.estimates.comparison import Comparison, sent_rows
from benchmarks.estimates.in_process import Results
from benchmarks.estimates.tables import Table, draw, outcome_of, table_of
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import CELL_PATIENTS_MIN, regression_of
from p2pnode.config.site.home import Home
from p2pnode.export.estimates import read_estimates
from p2pnode.outputs.summary import SummaryJson, as_summary
from p2pnode.sitedata.schema_file import schema_text
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.rows import matrix, open_table

_MASKS, _SET, _ROBUST = "--secure-aggregation", "--leave-one-out", "--f=1"

_NETWORKS = {0: _ROBUST, 1: "", 2: "", 4: _SET, 5: "", 6: _MASKS, 8: "", 9: "", 13: _ROBUST, 14: _ROBUST}
"""The seeds of the search that run on real nodes, each with its option. The default is f = 0."""


@dataclass(frozen=True, eq=False)
class Network:
    """A testnet of one table.

    Args:
        sites: each site's rows, as a data frame. Any column `patient` identifies the patients.
        schema: None if the testnet infers it.
    """

    name: str
    sites: Sequence[Any]
    options: Sequence[str]
    schema: DataSchema | None = None


def generated_networks() -> Iterator[Network]:
    for seed, option in _NETWORKS.items():
        yield _network_of(draw(seed), option)


def million_rows() -> Network:
    """Returns a logistic regression on ten correlated numbers and a category, at four sites with 1 % events."""
    random, sites = np.random.default_rng(0), np.repeat(np.arange(4), [400_000, 300_000, 200_000, 100_000])
    numbers = (random.normal(size=(10, len(sites))) + random.normal(size=len(sites))).round(3)
    stage = random.integers(4, size=len(sites))
    predictor = random.normal(0, 0.2, 10) @ numbers + 0.3 * stage + 0.2 * sites - 5.7
    columns = {f"x{index}": values for index, values in enumerate(numbers)} | {"stage": stage}
    return _network_of(
        table_of("a million rows", "logistic", sites, columns, outcome_of("logistic", predictor, random))
    )


def public_networks(hospitals: Path) -> Iterator[Network]:
    """Yields the four hospitals, and then three tables of the libraries, whose rows are dealt out to four sites."""
    import pandas as pd
    from lifelines.datasets import load_gbsg2  # type: ignore[import-not-found, unused-ignore]
    from statsmodels.datasets import fair, randhie  # type: ignore[import-not-found, unused-ignore]

    files = [hospitals / f"processed.{site}.data" for site in SITES]
    if lacking := [file for file in files if not file.is_file()]:
        raise BenchFailed(f"{lacking[0]} is missing. Remedy: name the hospitals' folder by --data-dir")
    schema = tutorial_schema(files)
    sites = [pd.read_csv(file, names=schema.header, dtype=str) for file in files]
    yield Network("hospitals", sites, [], schema.model_copy(update={"header": ()}))
    for name, rows, options in (
        ("gbsg2", load_gbsg2(), ["--target=cens=1", "--time=time"]),
        ("randhie", randhie.load_pandas().data, ["--target=mdvis", "--counts"]),
        ("fair", fair.load_pandas().data, ["--target=affairs"]),
    ):
        yield Network(name, [rows[site::4] for site in range(4)], [*options, "--group=none"])


def run(network: Network, folder: Path) -> tuple[Comparison, Results, SummaryJson]:
    """Runs the testnet in an empty folder, and compares the estimates of all rows, and with f = 0 also the model."""
    options = [*network.options, *([] if _ROBUST in network.options else ["--f=0"])]
    if network.schema is not None:
        (folder / "schema.toml").write_text(schema_text(network.schema), encoding="utf-8")
        options.append(f"--schema={folder}/schema.toml")
    files = []
    for site, rows in enumerate(network.sites):
        is_test = np.asarray(rows.get("patient", np.arange(len(rows))) % 4 == 0)
        for option, part in ("table", rows[~is_test]), ("test-table", rows[is_test]):
            part.to_csv(path := folder / f"{option}-{site}.csv", index=False)
            options.append(f"--{option}={path}")
            files.append((path, site, option == "table", part.get("patient")))
    summary = as_summary(json.loads(run_p2pnode("testnet", *options, "--no-compare", "--json", f"--out={folder}/run")))
    home, comparison = folder / "run" / "node0", Comparison()
    results = _results(home / "model.safetensors")
    table, is_trained = _read(network.name, results.model.schema, files)
    if _MASKS not in options:
        estimates = read_estimates(Home(home))
        results = replace(results, terms=estimates["terms"], fits=estimates["fits"])
        comparison.of_estimates(table, results, CELL_PATIENTS_MIN, is_trained)
        _, is_trained, hidden = sent_rows(table, CELL_PATIENTS_MIN, is_trained)
        if hidden.any():
            comparison.unchecked.append("model: a site's rare outcome counts by its total, which no library can fit")
            return comparison, results, summary
    if _ROBUST not in options:
        comparison.of_model(table.only(is_trained), results)
    if _SET in options:
        run_p2pnode("export", str(home), f"{folder}/model.safetensors")
        (exported,) = folder.glob("*.leave-one-out")
        for site, path in zip(table.members, sorted(exported.glob("*.safetensors")), strict=True):
            comparison.of_model(table.only(is_trained & (table.sites != site)), _results(path))
    return comparison, results, summary


def _network_of(table: Table, option: str = "") -> Network:
    """Writes categories as letters, so that the testnet can infer the schema."""
    import pandas as pd

    columns = zip(table.schema.row_columns, table.rows.T, strict=True)
    rows = pd.DataFrame(
        {one.name: np.array([*"abcd"])[cells.astype(int)] if one.classes else cells for one, cells in columns}
    )
    options = ["--target=y", "--group=none" if table.patients is None else "--group=patient", *option.split()]
    options += {"cox": ["--time=time"], "poisson": ["--counts"]}.get(table.kind, [])
    options += [] if table.schema.exposure is None else ["--exposure=exposure"]
    rows = rows if table.patients is None else rows.assign(patient=table.patients.astype(int))
    return Network(f"{table.name} {option}".strip(), [rows[table.sites == site] for site in table.members], options)


def _results(file: Path) -> Results:
    model = TableModel.load(file)
    return Results(model, 0 if model.outcome is None else model.outcome.steps)


def _read(name: str, schema: DataSchema, files: Sequence[tuple[Path, int, bool, Any]]) -> tuple[Table, Any]:
    """Returns the files' rows in the terms of the run's schema, and for each whether it is a training row."""
    paths, sites, are_trained, patients = zip(*files, strict=True)
    parts = [matrix(open_table(path, schema, "point"), schema.row_columns) for path in paths]
    sizes, of_patients = [len(part) for part in parts], None if schema.group is None else np.concatenate(patients)
    table = Table(name, regression_of(schema), schema, np.concatenate(parts), np.repeat(sites, sizes), of_patients)
    return table, np.repeat(are_trained, sizes)
