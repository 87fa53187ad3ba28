"""Time and memory from a table's file to the model's inputs, beside pandas with its fastest reader."""

import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.app import AsJson, Quick, app, report, tracked
from benchmarks.support import memory
from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Scaler

ROWS, QUICK_ROWS = (100_000, 1_000_000, 3_600_000), (10_000,)
"""The last one is past the limit."""

_BLOCK = 100_000

SCHEMA = DataSchema(
    columns=(
        *(Column(name=f"number{i}") for i in range(10)),
        *(Column(name=f"kind{i}", categories=("north", "south", "west")) for i in range(3)),
    ),
    target=Column(name="outcome", categories=("no", "yes")),
)


@dataclass(frozen=True, slots=True)
class Row:
    """14 columns, on one thread. pandas reads, fills, scales and encodes, but neither checks nor splits."""

    rows: int
    file_mib: float
    refused: bool
    seconds: float
    peak_mib: float | None
    pandas_seconds: float | None = None
    pandas_peak_mib: float | None = None


@app.command("tables")
def tables(quick: Quick = False, as_json: AsJson = False) -> None:
    """Read, check, split and encode tables of growing size."""
    report((measure(rows) for rows in tracked(QUICK_ROWS if quick else ROWS)), as_json, "From a CSV file to inputs")


def measure(rows: int) -> Row:
    with TemporaryDirectory() as folder, ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool:
        path = Path(folder, "table.csv")
        _write(path, rows)
        refused, seconds, peak = pool.submit(_read, path, ours=True).result()
        peer = () if refused else pool.submit(_read, path, ours=False).result()[1:]
        return Row(rows, path.stat().st_size / 2**20, refused, seconds, peak, *peer)


def _write(path: Path, rows: int) -> None:
    import pyarrow as pa
    from pyarrow import csv

    assert SCHEMA.target is not None
    rng, size = np.random.default_rng(0), min(rows, _BLOCK)
    with path.open("wb") as file:
        for begin in range(0, rows, size):
            block = {
                column.name: rng.choice(column.categories, size)
                if column.categories
                else pa.array(rng.normal(100, 30, size).round(2), mask=rng.random(size) < 0.05)
                for column in (*SCHEMA.columns, SCHEMA.target)
            }
            csv.write_csv(pa.table(block), file, csv.WriteOptions(include_header=not begin, quoting_style="none"))


def _read(path: Path, *, ours: bool) -> tuple[bool, float, float | None]:
    import pandas as pd
    import pyarrow as pa

    from p2pnode.sitedata.statistics import combine
    from p2pnode.sitedata.statistics import report as statistics
    from p2pnode.sitedata.tables.rows import features, load_table, quantities

    pa.set_cpu_count(1)
    before, began, refused = memory.forget_peak(), time.perf_counter(), False
    try:
        if ours:
            table = load_table(SCHEMA, path, None, None, by_schema=True)
            scaler = Scaler.of_result(combine([statistics(quantities(table.train, SCHEMA))], 0))
            _ = features(table.train, SCHEMA, scaler), features(table.test, SCHEMA, scaler)
        else:
            frame = pd.read_csv(path, engine="pyarrow")
            numbers = frame.select_dtypes("number")
            frame[numbers.columns] = ((numbers - numbers.mean()) / numbers.std()).fillna(0)
            pd.get_dummies(frame).to_numpy(np.float32)
    except ConfigError:
        refused = True
    return refused, time.perf_counter() - began, None if before is None else (memory.peak() - before) / 2**20
