"""Measures real nodes on the UCI heart disease data.

`hospitals` has the features and the split of FLamby (arXiv 2210.04620). `hospitals-left-out` has those of the tutorial.
"""

import json
import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import numpy as np
import typer
from numpy.typing import NDArray

from benchmarks.app import AsJson, BenchFailed, Repeats, app, report, run_p2pnode, tracked
from benchmarks.searched import finalists
from p2pnode.config.data_schema import DataSchema
from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED

SITES = ("cleveland", "hungarian", "switzerland", "va")

_ATTACKED = "--byzantine 1 --attack huge,false-matrices"
NETWORKS = ("--f 1", f"--f 1 {_ATTACKED}", f"--f 0 --rule mean {_ATTACKED}")
"""Options of `testnet`: four honest sites, then a Byzantine fifth with and without the defence."""

_TEST_ROWS = 104, 89, 16, 45

_HEADER = "age,sex,trestbps,chol,fbs,thalach,exang,oldpeak,cp2,cp3,cp4,restecg1,restecg2,ill"
_RAW_HEADER = "age,sex,cp,trestbps,chol,fbs,restecg,thalach,exang,oldpeak,slope,ca,thal,num"

TOLERANCE = 0.02
"""The network's AUC at a hospital that it left out should be so near to that of pooled training."""


@dataclass(frozen=True, slots=True)
class Row:
    """Accuracies on the 254 test rows of all sites, over the seeds.

    Args:
        loss: the log loss of the network's model on these rows.
        attacker_counted: the share of rounds in which the rule received the Byzantine member's update.
    """

    network: str
    joined: float
    worst_seed: float
    pooled: float
    loss: float
    attacker_counted: float | None


@app.command("hospitals")
def hospitals(
    data_dir: Annotated[Path, typer.Option(help="Folder with the four files processed.NAME.data.")],
    network: Annotated[list[str] | None, typer.Option(help="Options of a testnet, instead of the usual three.")] = None,
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Train on four hospitals' tables, with five seeds. The attack `worst` searches for the highest log loss."""
    with TemporaryDirectory() as name:
        tables = [option for site in SITES for option in split(data_dir, site, Path(name))]
        options = [*tables, "--target=ill", f"--out={name}/run", "--json"]

        def harm(case: str) -> float:
            return _run(case, options, [SEARCH_SEED]).loss

        cases = (case for one in tracked(network or NETWORKS) for case in finalists(one, harm))
        rows = (_run(case, options, range(42, 42 + (repeats or 5))) for case in cases)
        report(rows, as_json, "Accuracy on the pooled test")


def split(data_dir: Path, site: str, folder: Path) -> list[str]:
    """Write a site's training and test rows. Returns the options that name them."""
    from sklearn.model_selection import train_test_split

    raw = np.delete(np.genfromtxt(_file(data_dir, site), delimiter=","), [10, 11, 12], axis=1)
    raw = raw[~np.isnan(raw).any(1)]
    ill = raw[:, -1] > 0
    rows = np.column_stack([raw[:, [0, 1, 3, 4, 5, 7, 8, 9]], raw[:, [2]] == [2, 3, 4], raw[:, [6]] == [1, 2], ill])
    parts = train_test_split(rows, train_size=0.66, random_state=43, stratify=None if site == "switzerland" else ill)
    files = {"table": folder / f"{site}.csv", "test-table": folder / f"{site}-test.csv"}
    for path, part in zip(files.values(), parts, strict=True):
        np.savetxt(path, part, "%g", ",", header=_HEADER, comments="")
    return [f"--{option}={path}" for option, path in files.items()]


def _run(network: str, options: Sequence[str], seeds: Sequence[int]) -> Row:
    summaries = [json.loads(run_p2pnode("testnet", *options, *network.split(), f"--seed={seed}")) for seed in seeds]
    joined, pooled = ([one["joining"]["all"][model] for one in summaries] for model in ("joined", "pooled"))
    counted = [liar["aggregated"] / liar["exchanges"] for one in summaries for liar in one["attackers"]]
    losses = [statistics.fmean([node["loss"] for node in one["honest"][:4]], _TEST_ROWS) for one in summaries]
    mean = statistics.mean
    return Row(network, mean(joined), min(joined), mean(pooled), mean(losses), mean(counted) if counted else None)


def _file(data_dir: Path, site: str) -> Path:
    if not (file := data_dir / f"processed.{site}.data").is_file():
        raise ConfigError(f"{file}: no such file. Remedy: download it as in docs/train/tables.md")
    return file


@dataclass(frozen=True, slots=True)
class LeftOutRow:
    """Holds the AUC on all rows of a hospital, of models that the other three hospitals have trained.

    Args:
        network: of the network's model, as the report states it.
        same_rows: of scikit-learn's logistic regression on the rows on which the network has trained, pooled.
        all_rows: of the same on all rows of the other hospitals, which includes their test rows.
        within: whether the network's AUC is within `TOLERANCE` of both.
        no_penalty: as `same_rows`, but without scikit-learn's default penalty, like a network's model with f = 0.
    """

    hospital: str
    rows: int
    network: float
    same_rows: float
    gap: float
    all_rows: float
    gap_to_all_rows: float
    within: bool
    no_penalty: float


@app.command("hospitals-left-out")
def hospitals_left_out(
    data_dir: Annotated[Path, typer.Option(help="Folder with the four files processed.NAME.data.")],
    network: Annotated[str, typer.Option(help="Options of the testnet.")] = "--f 1",
    as_json: AsJson = False,
) -> None:
    """Train without each of four hospitals, as in the tutorial, and compare its AUC with that of scikit-learn."""
    from p2pnode.sitedata.schema_file import schema_text

    files = [_file(data_dir, site) for site in SITES]
    schema = tutorial_schema(files)
    with TemporaryDirectory() as name:
        (written := Path(name, "heart.toml")).write_text(schema_text(schema), encoding="utf-8")
        options = [f"--schema={written}", *(f"--table={file}" for file in files), *network.split()]
        run_p2pnode("testnet", *options, "--leave-one-out", f"--out={name}/run")
        found = json.loads(run_p2pnode("report", f"{name}/run", "--json"))["left_out"]
    report(_compared(schema, files, found["sites"]), as_json, "AUC on all rows of the hospital that was left out")


def tutorial_schema(files: Sequence[Path]) -> DataSchema:
    """Returns the inferred schema with the tutorial's two edits: a 0 means "not measured", and `ca` is ignored."""
    from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema

    hints = Hints("num>0", _RAW_HEADER.split(","), categories=("cp", "restecg", "slope", "thal"))
    schema, _ = infer_schema(files, hints)
    columns = (
        column.model_copy(update={"missing": ("0",)}) if column.name in ("chol", "trestbps") else column
        for column in schema.columns
        if column.name != "ca"
    )
    return schema.model_copy(update={"columns": tuple(columns)})


def _compared(schema: DataSchema, files: Sequence[Path], sites: Sequence[dict[str, Any]]) -> Iterator[LeftOutRow]:
    from p2pnode.sitedata.tables.rows import load_table

    tables = [load_table(schema, file, None, None, by_schema=True) for file in files]
    for hospital, own, site in zip(SITES, tables, sites, strict=False):
        if (auc := (site["validation"] or {}).get("value")) is None:
            raise BenchFailed(f"{hospital}: the report has no AUC of {site['name']}, whose run is {site['state']}")
        rows, others = np.concatenate([own.train, own.test]), [one for one in tables if one is not own]
        trained, tested = [one.train for one in others], [one.test for one in others]
        same, whole = (pooled_auc(schema, np.concatenate(parts), rows) for parts in (trained, trained + tested))
        is_within = max(abs(auc - same), abs(auc - whole)) <= TOLERANCE
        free, samples = pooled_auc(schema, np.concatenate(trained), rows, c=math.inf), site["validation"]["samples"]
        yield LeftOutRow(hospital, samples, auc, same, auc - same, whole, auc - whole, is_within, free)


def pooled_auc(schema: DataSchema, train: NDArray[np.float64], test: NDArray[np.float64], c: float = 1.0) -> float:
    """Returns the AUC of scikit-learn's logistic regression, whose default `c` is 1. The last column is the target.

    Numbers are standardized, and an empty cell gets the mean and an indicator. Categories are one-hot encoded.
    """
    from sklearn.compose import make_column_transformer
    from sklearn.impute import MissingIndicator, SimpleImputer
    from sklearn.linear_model import LogisticRegression
    from sklearn.metrics import roc_auc_score
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    categories = [place for place, column in enumerate(schema.columns) if column.classes]
    numbers = [place for place in range(len(schema.columns)) if place not in categories]
    inputs = make_column_transformer(
        (make_pipeline(StandardScaler(), SimpleImputer()), numbers),
        (MissingIndicator(features="all"), numbers),
        (OneHotEncoder(handle_unknown="ignore"), categories),
    )
    model = make_pipeline(inputs, LogisticRegression(C=c, max_iter=1000)).fit(train[:, :-1], train[:, -1])
    return float(roc_auc_score(test[:, -1], model.decision_function(test[:, :-1])))
