"""Accuracy of real nodes with skewed labels and `--balance`, under attacks: `examples/non_iid.py`, Dirichlet(0.1)."""

import json
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, app, report, run_p2pnode, tracked
from benchmarks.support.non_iid import ALPHA, EXAMPLE, NODES, SEEDS
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import import_object
from p2pnode.training.datasets.partition import partition

_ERASE = "--attack erase-class={commonest}"
CASES = {
    "unbalanced": "--no-balance --byzantine 0 --f 1",
    "calm": "--balance --byzantine 0 --f 1",
    "zero": "--balance --attack zero",
    "ipm": "--balance --attack ipm=search",
    "false-labels": "--balance --attack false-labels",
    "erase-class": f"--balance {_ERASE}",
    "undefended": "--balance --attack ipm=10 --rule mean",
    "masked-zero": "--balance --secure-aggregation --attack zero",
    "masked-erase-class": f"--balance --secure-aggregation {_ERASE}",
    "two-of-seven": "--balance --nodes 7 --byzantine 2 --attack fan=search",
}
"""Name → options of `testnet`. The erased class is the one of which the attacker has the most samples."""


@dataclass(frozen=True, slots=True)
class Row:
    """The accuracy of the worst honest node."""

    case: str
    seeds: dict[int, float]
    mean: float


@app.command("balance")
def balance(
    data_dir: Annotated[Path, typer.Option(help="Folder with Fashion-MNIST.")],
    case: Annotated[list[str] | None, typer.Option(help=f"Default: each of {', '.join(CASES)}.")] = None,
    seed: Annotated[list[int] | None, typer.Option(help="Of the split and the run. Default: 31, 32 and 33.")] = None,
    as_json: AsJson = False,
) -> None:
    """Train real nodes with skewed labels under attacks, with and without a defence."""
    if unknown := [name for name in case or () if name not in CASES]:
        raise ConfigError(f"--case {unknown[0]}: no such case. Remedy: choose from {', '.join(CASES)}")

    def row(name: str) -> Row:
        accuracies = {one: _accuracy(CASES[name], one, data_dir) for one in seed or SEEDS}
        return Row(name, accuracies, fmean(accuracies.values()))

    report(map(row, tracked(case or list(CASES))), as_json, "Accuracy of the worst honest node")


def _accuracy(options: str, seed: int, data_dir: Path) -> float:
    if _ERASE in options:
        _, labels = import_object(f"{EXAMPLE}:read", "task")("train", data_dir)
        options = options.format(commonest=int(labels[partition(labels, NODES - 1, NODES, seed, ALPHA)].mode().values))
    common = f"--recipe consensus --nodes {NODES} --alpha {ALPHA} --score-every 0 --evaluations 1 --seed {seed} --json"
    with TemporaryDirectory() as folder:
        paths = [f"--task={EXAMPLE}:task", f"--data-dir={data_dir}", f"--out={folder}/run"]
        summary = json.loads(run_p2pnode("testnet", *paths, *common.split(), *options.split(), may_fail=True))
    if (accuracy := summary.get("accuracy_min")) is None:
        raise BenchFailed(f"testnet {options}: it has no accuracy: {summary.get('failures', summary)}")
    return float(accuracy)
