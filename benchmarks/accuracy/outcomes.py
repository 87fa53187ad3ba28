"""Cox and Poisson models of real nodes, beside lifelines and statsmodels on the same rows in one place.

The tables come with these two libraries: Rossi's study of recidivism, the German Breast Cancer Study Group's second
trial, and the RAND Health Insurance Experiment.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import numpy as np
import typer

from benchmarks.app import AsJson, BenchFailed, app, report, run_p2pnode, tracked
from benchmarks.searched import finalists
from p2pnode.errors import ConfigError
from p2pnode.outputs.summary import as_summary
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.rows import matrix, open_table
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED

SITES = 4
TABLES = ("rossi", "gbsg2", "randhie")

_ATTACKS = tuple(f"--byzantine 1 --attack {vectors},false-matrices" for vectors in ("huge", "drift", "ipm=10"))
NETWORKS = (
    "--f 0",
    "--f 0 --secure-aggregation",
    "--f 1",
    *(f"{defence} {attack}" for attack in _ATTACKS for defence in ("--f 1", "--f 0 --rule mean")),
    f"--f 1 --secure-aggregation {_ATTACKS[1]}",
)
"""Options of `testnet`: four honest sites, then a Byzantine fifth with and without the defence."""


@dataclass(frozen=True, slots=True)
class Row:
    """A network's model beside the library's.

    Args:
        largest_gap, mean_gap: between their coefficients, in the library's standard errors.
        c_index, library_c_index: on the test rows, within each site. lifelines computes both.
        deviance, library_deviance: the mean Poisson deviance of the test rows.
        attacker_counted: the share of rounds in which the rule received the Byzantine member's update.
    """

    table: str
    network: str
    largest_gap: float
    mean_gap: float
    c_index: float | None
    library_c_index: float | None
    deviance: float | None
    library_deviance: float | None
    attacker_counted: float | None


@app.command("outcomes")
def outcomes(
    table: Annotated[list[str] | None, typer.Option(help=f"Default: each of {', '.join(TABLES)}.")] = None,
    network: Annotated[list[str] | None, typer.Option(help="Options of a testnet, instead of the usual ones.")] = None,
    seed: Annotated[int, typer.Option(help="Of the deal to the sites.")] = 7,
    as_json: AsJson = False,
) -> None:
    """Deal public tables out to four sites, and compare the coefficients. It needs lifelines and statsmodels.

    The attack `worst` searches for the worst score, on another deal.
    """
    if unknown := set(table or ()) - set(TABLES):
        raise ConfigError(f"--table {min(unknown)}: no such table. Remedy: choose from {', '.join(TABLES)}")
    cases = [(name, one) for name in table or TABLES for one in network or NETWORKS]
    searched = ((name, finalists(one, partial(_harm, name))) for name, one in tracked(cases, " ".join))
    rows = (_compare(name, one, seed) for name, found in searched for one in found)
    report(rows, as_json, "Coefficients beside lifelines and statsmodels")


def _harm(name: str, network: str) -> float:
    row = _compare(name, network, SEARCH_SEED)
    return row.deviance or -(row.c_index or 0.0)


def _load(name: str) -> Any:  # noqa: ANN401  a data frame
    try:
        from lifelines import datasets  # type: ignore[import-not-found, unused-ignore]
        from statsmodels.datasets import randhie  # type: ignore[import-not-found, unused-ignore]
    except ImportError as error:
        raise BenchFailed(f"{error.name} is missing. Remedy: pip install lifelines statsmodels") from error
    if name == "randhie":
        return randhie.load_pandas().data.rename(columns={"mdvis": "count"})
    return getattr(datasets, f"load_{name}")().rename(columns={"week": "time", "arrest": "event", "cens": "event"})


def _compare(name: str, network: str, seed: int) -> Row:
    rows = _load(name).sample(frac=1, random_state=seed, ignore_index=True)
    sites, tested = rows.index % SITES, rows.index // SITES % 4 == 0
    with TemporaryDirectory() as folder:
        files = {
            option: [Path(folder, f"{option}-{site}.csv") for site in range(SITES)]
            for option in ("table", "test-table")
        }
        for site in range(SITES):
            rows[(sites == site) & ~tested].to_csv(files["table"][site], index=False)
            rows[(sites == site) & tested].to_csv(files["test-table"][site], index=False)
        outcome = ["--target=event", "--time=time"] if "event" in rows else ["--target=count", "--counts"]
        options = [f"--{option}={path}" for option, paths in files.items() for path in paths]
        options += [*outcome, *network.split(), f"--out={folder}/run", "--no-compare", "--json"]
        summary = as_summary(json.loads(run_p2pnode("testnet", *options, may_fail=True)))
        model = TableModel.load(Path(folder, "run", "node0", "model.safetensors"))
        values = [open_table(path, model.schema, "point") for path in files["test-table"]]
        risks = [model.predict(matrix(one, model.schema.columns))[:, 0] for one in values]
    encoded = _with_dummies(rows)
    expected, errors = _fit(encoded[~tested], sites[~tested])
    found = {term.term.partition(",")[0]: term.value for term in model.coefficients()}
    gaps = [abs(found[term] - value) / errors[term] for term, value in expected.items()]
    tests = [encoded[(sites == site) & tested].assign(intercept=1.0) for site in range(SITES)]
    predictors = [one[expected.index] @ expected for one in tests]
    counted = next((liar["aggregated"] / liar["exchanges"] for liar in summary["attackers"]), None)
    gap = max(gaps), float(np.mean(gaps))
    if "event" in rows:
        return Row(name, network, *gap, _c_index(tests, risks), _c_index(tests, predictors), None, None, counted)
    deviances = _deviance(tests, risks), _deviance(tests, [np.exp(one) for one in predictors])
    return Row(name, network, *gap, None, None, *deviances, counted)


def _with_dummies(rows: Any) -> Any:  # noqa: ANN401
    import pandas as pd

    return pd.get_dummies(rows, drop_first=True, prefix_sep=" = ", dtype=float)


def _fit(rows: Any, sites: Any) -> tuple[Any, Any]:  # noqa: ANN401
    """The library's coefficients and their standard errors."""
    from lifelines import CoxPHFitter  # type: ignore[import-not-found, unused-ignore]
    from statsmodels.api import Poisson  # type: ignore[import-not-found, unused-ignore]

    if "event" in rows:
        cox = CoxPHFitter().fit(rows.assign(site=sites), "time", "event", strata=["site"])
        return cox.params_, cox.standard_errors_
    poisson = Poisson(rows["count"], rows.drop(columns="count").assign(intercept=1.0)).fit(disp=False)
    return poisson.params, poisson.bse


def _c_index(tests: Sequence[Any], risks: Sequence[Any]) -> float:
    """Each site's C-index counts by its comparable pairs."""
    from lifelines.utils import concordance_index  # type: ignore[import-not-found, unused-ignore]

    def of_sites() -> Iterator[tuple[float, int]]:
        for rows, risk in zip(tests, risks, strict=True):
            times, events = rows["time"].to_numpy(), rows["event"].to_numpy() == 1
            later = (times > times[events, None]) | ((times == times[events, None]) & ~events)
            yield concordance_index(times, -np.asarray(risk), events), later.sum()

    values, pairs = zip(*of_sites(), strict=True)
    return float(np.average(values, weights=pairs))


def _deviance(tests: Sequence[Any], means: Sequence[Any]) -> float:
    from scipy.special import kl_div

    return float(2 * kl_div(np.concatenate([rows["count"] for rows in tests]), np.concatenate(means)).mean())
