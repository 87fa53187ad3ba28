"""Accuracy of real nodes on the UCI heart disease data, with the features and split of FLamby (arXiv 2210.04620)."""

import json
import statistics
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import numpy as np
import typer

from benchmarks.app import AsJson, BenchFailed, Repeats, app, report, tracked
from p2pnode.errors import ConfigError

SITES = ("cleveland", "hungarian", "switzerland", "va")

_ATTACKED = "--byzantine 1 --attack alie,false-statistics"
NETWORKS = ("--f 1", f"--f 1 {_ATTACKED}", f"--f 0 --rule mean {_ATTACKED}")
"""Options of `testnet`: four honest sites, then a Byzantine fifth with and without the defence."""

_HEADER = "age,sex,trestbps,chol,fbs,thalach,exang,oldpeak,cp2,cp3,cp4,restecg1,restecg2,ill"


@dataclass(frozen=True, slots=True)
class Row:
    """Accuracies on the 254 test rows of all sites, over the seeds.

    Args:
        attacker_counted: the share of rounds in which the rule received the Byzantine member's update.
    """

    network: str
    joined: float
    worst_seed: float
    pooled: float
    attacker_counted: float | None


@app.command("hospitals")
def hospitals(
    data_dir: Annotated[Path, typer.Option(help="Folder with the four files processed.NAME.data.")],
    network: Annotated[list[str] | None, typer.Option(help="Options of a testnet, instead of the usual three.")] = None,
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Train on four hospitals' tables, with five seeds."""
    with TemporaryDirectory() as name:
        tables = [option for site in SITES for option in split(data_dir, site, Path(name))]
        options = [*tables, "--target=ill", f"--out={name}/run", "--json"]
        rows = (_run(one, options, range(42, 42 + (repeats or 5))) for one in tracked(network or NETWORKS))
        report(rows, as_json, "Accuracy on the pooled test")


def split(data_dir: Path, site: str, folder: Path) -> list[str]:
    """Write a site's training and test rows. Returns the options that name them."""
    from sklearn.model_selection import train_test_split

    if not (file := data_dir / f"processed.{site}.data").is_file():
        raise ConfigError(f"{file}: no such file. Remedy: download it as in docs/tutorials/hospitals.md")
    raw = np.delete(np.genfromtxt(file, delimiter=","), [10, 11, 12], axis=1)
    raw = raw[~np.isnan(raw).any(1)]
    ill = raw[:, -1] > 0
    rows = np.column_stack([raw[:, [0, 1, 3, 4, 5, 7, 8, 9]], raw[:, [2]] == [2, 3, 4], raw[:, [6]] == [1, 2], ill])
    parts = train_test_split(rows, train_size=0.66, random_state=43, stratify=None if site == "switzerland" else ill)
    files = {"table": folder / f"{site}.csv", "test-table": folder / f"{site}-test.csv"}
    for path, part in zip(files.values(), parts, strict=True):
        np.savetxt(path, part, "%g", ",", header=_HEADER, comments="")
    return [f"--{option}={path}" for option, path in files.items()]


def _run(network: str, options: Sequence[str], seeds: range) -> Row:
    summaries = []
    for seed in seeds:
        command = [sys.executable, "-m", "p2pnode", "testnet", *options, *network.split(), f"--seed={seed}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise BenchFailed(f"testnet {network}: {done.stderr[-500:]}")
        summaries.append(json.loads(done.stdout))
    joined, pooled = ([one["joining"]["all"][model] for one in summaries] for model in ("joined", "pooled"))
    counted = [liar["aggregated"] / liar["exchanges"] for one in summaries for liar in one["attackers"]]
    mean = statistics.mean
    return Row(network, mean(joined), min(joined), mean(pooled), mean(counted) if counted else None)
