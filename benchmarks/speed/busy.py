"""Whole testnets beside processes that keep the cores busy, compared with the same on the idle machine."""

import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import numpy as np
import typer

from benchmarks.app import AsJson, Repeats, app, report, run_p2pnode, tracked

_ROWS = 900

_ATTACKED = "--nodes 4 --attack ipm=10 --alpha 0.5 --steps 30"


@dataclass(frozen=True, slots=True)
class Row:
    """Medians of the seconds from a command's start to its end."""

    network: str
    idle_s: float
    busy_s: float
    ratio: float


@app.command("busy")
def busy(
    processes: Annotated[int, typer.Option(min=1, help="Busy processes beside the testnet.")] = 4,
    script: Annotated[Path, typer.Option(help="A script that calls `attach`.")] = Path("examples/own_loop.py"),
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Time the default testnet, a script and tables on the idle machine, and beside busy processes."""
    with TemporaryDirectory() as name:
        tables = [f"--table={_table(Path(name), seed)}" for seed in range(4)]
        networks = {
            "default": [],
            "script": [*_ATTACKED.split(), "--", sys.executable, str(script)],
            "one table": [tables[0], "--target=y"],
            "four tables": [*tables, "--target=y"],
        }
        rows = (
            _measure(one, [f"--out={name}/run", *networks[one]], processes, repeats or 3)
            for one in tracked([*networks])
        )
        report(rows, as_json, f"Testnets beside {processes} busy processes")


def _table(folder: Path, seed: int) -> Path:
    columns = np.random.default_rng(seed).normal(size=(_ROWS, 8))
    rows = np.column_stack([columns[:, 1:], columns.sum(1) > 0])
    np.savetxt(path := folder / f"site{seed}.csv", rows, "%.3g", ",", header="a,b,c,d,e,f,g,y", comments="")
    return path


def _measure(network: str, options: Sequence[str], processes: int, repeats: int) -> Row:
    pairs = [(_seconds(options, 0), _seconds(options, processes)) for _ in range(repeats)]
    idle, beside = map(statistics.median, zip(*pairs, strict=True))
    return Row(network, idle, beside, beside / idle)


def _seconds(options: Sequence[str], processes: int) -> float:
    with _busy(processes):
        began = time.monotonic()
        run_p2pnode("testnet", *options)
        return time.monotonic() - began


@contextmanager
def _busy(processes: int) -> Iterator[None]:
    """Each process computes until it is killed, or its parent has ended."""
    code = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100000))"
    with ExitStack() as running:
        for _ in range(processes):
            running.callback(running.enter_context(subprocess.Popen([sys.executable, "-c", code])).kill)
        yield
