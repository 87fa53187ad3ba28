"""The CPU time of each interface on a small and a large input, beside a program that does its job without p2pnode.

Each time is that of whole processes, with their imports, since users wait for those too. A script or `fit` trains as
the only member of its network. Other measurements have the exchange: `loops`, `busy` and `secure-aggregation`.
"""

import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import numpy as np
import typer

from benchmarks.app import AsJson, BenchFailed, app, report
from benchmarks.support.interface_user import BATCH, RATE
from p2pnode.cli.options import one_of
from p2pnode.loop import environment
from p2pnode.testbed.testnet.provider import free_ports

INTERFACES = ("testnet", "attach", "fit", "lightning", "transformers", "privacy", "tables")
"""`tables` includes `schema`, and `export`, `predict` and `report` on its run."""

LOCAL_STEPS, ROUNDS, PRIVATE_ROUNDS, SITES = 10, 20, 4, 4
NODES, ROWS = {"small": 4, "large": 12}, {"small": 250, "large": 40_000}
"""The members of a testnet that takes one round, and the rows of each site's table."""

_USER = "benchmarks.support.interface_user"


@dataclass(frozen=True, slots=True)
class Row:
    interface: str
    size: str
    cpu_s: float
    plain_cpu_s: float
    plain: str


@app.command()
def interfaces(
    only: Annotated[list[str] | None, typer.Option(help=f"One of {', '.join(INTERFACES)}. Default: all.")] = None,
    size: Annotated[list[str] | None, typer.Option(help="small or large. Default: both.")] = None,
    as_json: AsJson = False,
) -> None:
    """CPU seconds of each interface, beside torch, Opacus, pandas and scikit-learn. Opacus must be installed."""
    names = [one_of("only", name, INTERFACES) for name in only or INTERFACES]
    sizes = [one_of("size", one, tuple(ROWS)) for one in size or ROWS]
    if "privacy" in names and find_spec("opacus") is None:
        raise BenchFailed("opacus is missing. Remedy: pip install opacus, or choose other interfaces with --only")

    def rows() -> Iterator[Row]:
        for name in names:
            for one in sizes:
                with TemporaryDirectory() as folder:
                    measure = {"testnet": _testnet, "tables": _tables}.get(name, _training)
                    yield from measure(name, one, Path(folder))

    report(rows(), as_json, "CPU seconds of all processes, with one thread each")


def _cpu_s(folder: Path, command: str, output: str = "output.txt", **variables: str) -> float:
    """Runs `python -m COMMAND` in the folder, and returns the CPU time of its processes."""
    variables = os.environ | {"OMP_NUM_THREADS": "1"} | variables
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with (folder / output).open("wb") as file:
        words = [sys.executable, "-m", *command.split()]
        done = subprocess.run(words, cwd=folder, env=variables, stdout=file, stderr=subprocess.PIPE, check=False)
    if done.returncode:
        raise BenchFailed(f"{command}: {done.stderr.decode(errors='replace')[-800:]}")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _testnet(_: str, size: str, folder: Path) -> Iterator[Row]:
    ours = _cpu_s(folder, f"p2pnode testnet --nodes {NODES[size]} --recipe consensus --steps 1 --local-batch 16")
    plain = _cpu_s(folder, f"{_USER} train plain small {NODES[size] * LOCAL_STEPS}")
    yield Row("start of a testnet", size, ours, plain, "as many steps of torch")


def _training(way: str, size: str, folder: Path) -> Iterator[Row]:
    rounds = PRIVATE_ROUNDS if (way, size) == ("privacy", "large") else ROUNDS
    script = f"{_USER} train {way} {size} {rounds * LOCAL_STEPS}"
    task = f"--task {_USER}:{size} --recipe consensus --lr {RATE} --local-batch {BATCH}"
    options = {
        "fit": f"{task} --local-steps {LOCAL_STEPS} --steps {rounds}",
        "privacy": f"{task} --local-steps {LOCAL_STEPS} --steps {rounds} --privacy 3",
    }.get(way, f"--local-steps {LOCAL_STEPS} --steps {rounds} -- {sys.executable} -m {script}")
    _cpu_s(folder, f"p2pnode init net --address a=127.0.0.1:{free_ports(1)[0]} {options}")
    ours = _cpu_s(folder, script, **{environment.HOME: str(folder / "net/a")})
    plain = {"attach": "torch", "fit": "torch", "privacy": "Opacus"}.get(way, f"{way} alone")
    yield Row(way, size, ours, _cpu_s(folder, script), plain)


def _tables(_: str, size: str, folder: Path) -> Iterator[Row]:
    files = [_write_table(folder / f"site{site}.csv", ROWS[size], site) for site in range(SITES)]
    names, tables = " ".join(files), " ".join(f"--table {file}" for file in files)
    for name, ours, plain, libraries in (
        ("schema", f"schema {names} --target outcome", f"describe {names}", "pandas"),
        ("tables", f"testnet --schema schema --f 1 --out net {tables}", f"regress {names}", "scikit-learn"),
        ("export", "export net/node0 model.safetensors", "export model.safetensors", "safetensors"),
        ("predict", f"predict model.safetensors {files[0]}", f"predict {files[0]}", "scikit-learn"),
        ("report", "report net", "report", "scikit-learn, matplotlib"),
    ):
        yield Row(name, size, _cpu_s(folder, f"p2pnode {ours}", name), _cpu_s(folder, f"{_USER} {plain}"), libraries)


def _write_table(file: Path, rows: int, seed: int) -> str:
    """Writes twelve numbers, of which one is often missing, two categories and an outcome. Returns the file's name."""
    random = np.random.default_rng(seed)
    numbers, groups = random.normal(size=(rows, 12)), random.integers(4, size=(rows, 2))
    outcome = numbers[:, :4].sum(axis=1) + groups[:, 0] / 2 + 2 * random.logistic(size=rows) > 1
    cells = (50 + 10 * numbers).round(1).astype(str)
    cells[random.random(rows) < 0.05, -1] = ""
    wards = np.array(["north", "east", "south", "west"])[groups]
    header = ",".join([*(f"value{column}" for column in range(12)), "ward", "origin", "outcome"])
    np.savetxt(file, np.c_[cells, wards, np.where(outcome, "yes", "no")], "%s", ",", header=header, comments="")
    return file.name
