"""Fits a table's rows in one place by statsmodels, lifelines and R, without any of p2pnode's arithmetic.

The libraries print numbers also where no estimate exists. A linear program therefore decides which terms have one.
"""

import json
import shutil
import subprocess
import warnings
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import linalg, optimize, sparse, stats

from benchmarks.app import BenchFailed
from benchmarks.estimates.tables import Table
from p2pnode.sitedata.statistics import Numbers

_COXPH = """
library(survival); input <- file("stdin", "r")
while (length(path <- readLines(input, 1))) {
  d <- read.csv(path); x <- as.matrix(d[grep("^x", names(d))])
  fit <- tryCatch(suppressWarnings(coxph(Surv(time, y) ~ x + strata(site), d, cluster = patient, robust = TRUE,
    eps = 1e-11, toler.chol = 1e-14, iter.max = 100, timefix = FALSE)), error = function(e) NULL)
  found <- if (is.null(fit)) c() else c(coef(fit), sqrt(diag(fit$naive.var)), sqrt(diag(fit$var)))
  cat("[", paste(sub("^-?(NA|Inf)$", "NaN", sprintf("%.17g", found)), collapse = ","), "]\\n"); flush(stdout())
}
"""


@dataclass(frozen=True, slots=True)
class Reference:
    """A library's result for one term, in the column's own unit. It has NaN if the library has failed."""

    estimate: float
    error: float
    low: float
    high: float
    p_value: float


def require_libraries() -> None:
    try:
        import lifelines  # type: ignore[import-not-found, unused-ignore]  # noqa: F401
        import statsmodels.api  # type: ignore[import-not-found, unused-ignore]  # noqa: F401
    except ImportError as error:
        raise BenchFailed(f"{error.name} is missing. Remedy: pip install lifelines statsmodels") from error
    if shutil.which("Rscript") is None:
        raise BenchFailed("Rscript is missing. Remedy: install R with its package survival")


def references(table: Table, terms: dict[str, Numbers], errors: str, *, by_site: bool) -> list[Reference | None]:
    """Returns the result for each class and term, or None where the rows have no finite and unique estimate.

    Args:
        terms: the value of each term in each row.
        errors: "model", "sandwich" or "cluster".
        by_site: whether each site has its own intercept. A Cox model is stratified by site in any case.
    """
    x, outputs = np.column_stack(list(terms.values())), max(1, len(table.schema.row_columns[-1].classes) - 1)
    if not len(x):
        return [None] * (outputs * len(terms))
    levels = table.sites if by_site or table.kind == "cox" else np.zeros(len(x))
    intercepts = 1.0 * (levels[:, None] == np.unique(levels))
    x = x - intercepts @ [np.median(x[own > 0], axis=0) for own in intercepts.T]
    scales = np.where(x.any(axis=0), np.sqrt(np.square(x).mean(axis=0)), np.inf)
    z = np.column_stack([intercepts, x / scales])
    exists, found = _exists(table, z, outputs), np.full((5, outputs, z.shape[1]), np.nan)
    used = _independent(z)
    if table.kind == "cox":
        used = used[intercepts.shape[1] :]
    if exists[:, intercepts.shape[1] :].any():
        with warnings.catch_warnings(), np.errstate(all="ignore"):
            warnings.simplefilter("ignore")
            fit = _cox if table.kind == "cox" else _statsmodels
            found[:, :, used] = np.reshape(fit(table, z[:, used], errors), (5, outputs, -1))
    found, exists = found[..., intercepts.shape[1] :], exists[:, intercepts.shape[1] :]
    found[:4] /= scales
    pairs = zip(found.reshape(5, -1).T.tolist(), exists.ravel(), strict=True)
    return [Reference(*numbers) if has_one else None for numbers, has_one in pairs]


def _independent(z: Numbers) -> list[int]:
    """Returns the columns that do not follow from earlier ones."""
    small, kept = np.asarray(np.linalg.qr(z, "r")), list[int]()
    for column in range(z.shape[1]):
        if np.linalg.matrix_rank(small[:, [*kept, column]], rtol=1e-9) > len(kept):
            kept.append(column)
    return kept


def _exists(table: Table, z: Numbers, outputs: int) -> NDArray[np.bool_]:
    """Returns for each class and column whether the maximum likelihood estimate is finite and unique.

    The likelihood never falls along a direction d with `rising`·d ≥ 0 and `level`·d = 0. A coefficient has an estimate
    if no such direction changes it.
    """
    rising, level = _constraints(table, z, outputs)
    if len(rising) and _rises(rising, level):
        # Each row gets a slack between 0 and 1. At the maximum, it is 1 for every row that some direction separates.
        width, slacks = rising.shape[1], sparse.eye_array(len(rising))
        found = optimize.linprog(
            np.append(np.zeros(width), -np.ones(len(rising))),
            sparse.hstack([sparse.csr_array(-rising), slacks]),
            np.zeros(len(rising)),
            sparse.hstack([sparse.csr_array(level), sparse.csr_array((len(level), len(rising)))]),
            np.zeros(len(level)),
            [(None, None)] * width + [(0, 1)] * len(rising),
        )
        if not found.success:
            raise BenchFailed(f"{table.name}: the search for separation has failed: {found.message}")
        rising = rising[found.x[width:] < 0.5]
    free = linalg.null_space(np.linalg.qr(np.vstack([rising, level, np.zeros(rising.shape[1])]), "r"), 1e-9)
    return np.asarray(np.linalg.norm(free, axis=1).reshape(outputs, -1) < 1e-6)


def _rises(rising: Numbers, level: Numbers) -> bool:
    """Returns whether any row may be separated. None is if positive weights on all rows make their sum vanish."""
    rising = rising @ linalg.null_space(np.linalg.qr(level, "r"), 1e-9) if len(level) else rising
    rising = rising[np.abs(rising).max(axis=1, initial=0) > 1e-9]
    if not rising.size:
        return False
    # The residual that `nnls` reports can be wrong for a singular matrix.
    weights = 1 + optimize.nnls(rising.T, -rising.sum(axis=0))[0]
    return bool(np.linalg.norm(weights @ rising) > 1e-7)


def _constraints(table: Table, z: Numbers, outputs: int) -> tuple[Numbers, Numbers]:
    y = table.rows[:, -1]
    if table.kind == "linear":
        return z[:0], z
    if table.kind == "poisson":
        return -z[y == 0], z[y > 0]
    if table.kind != "cox":  # A row's own class must not lose against any other.
        signs = np.eye(outputs + 1)[:, 1:]
        gains = [(signs[y.astype(int)] - signs[other])[:, :, None] * z[:, None] for other in range(outputs + 1)]
        rising = np.vstack([gain[y != other].reshape(-1, outputs * z.shape[1]) for other, gain in enumerate(gains)])
        return rising, rising[:0]
    risings, levels = [z[:0]], [z[:0]]  # An event must not lose against any row that is at risk.
    for site in np.unique(table.sites):
        here = table.sites == site
        own, times, events = z[here], table.rows[here, -2], y[here] > 0
        moments, first = np.unique(times[events], return_index=True)
        leaders, last = own[events][first], np.searchsorted(moments, times, "right") - 1
        behind = leaders[last[last >= 0]] - own[last >= 0]
        risings += [behind[~events[last >= 0]], leaders[:-1] - leaders[1:]]
        levels.append(behind[events[last >= 0]])
    return np.vstack(risings), np.vstack(levels)


def _statsmodels(table: Table, z: Numbers, errors: str) -> Any:  # noqa: ANN401  five arrays
    import statsmodels.api as sm  # type: ignore[import-not-found, unused-ignore]

    y, groups = table.rows[:, -1], None if table.patients is None else np.unique(table.patients, return_inverse=True)[1]
    kinds: dict[str, dict[str, Any]] = {"model": {}, "sandwich": {"cov_type": "HC0"}}
    options = kinds.get(errors, {"cov_type": "cluster", "cov_kwds": {"groups": groups}})
    try:
        if table.kind == "linear":
            fit = sm.OLS(y, z).fit(**options)
        elif table.kind == "multinomial":
            classes = 1.0 * (y[:, None] == np.arange(len(table.schema.row_columns[-1].classes)))
            model = sm.MNLogit(classes, z)
            fit = model.fit(maxiter=30, disp=False, **options)
            if not np.isfinite(fit.params).all():  # Its Newton steps overflow where an estimate runs away.
                fit = model.fit(method="bfgs", gtol=1e-9, maxiter=2000, disp=False, **options)
        else:
            family = sm.families.Poisson() if table.kind == "poisson" else sm.families.Binomial()
            exposure = None if table.schema.exposure is None else table.rows[:, -2]
            fit = sm.GLM(y, z, family, exposure=exposure).fit(tol=1e-10, **options)
        low, high = np.reshape(fit.conf_int(), (-1, 2)).T
        return [fit.params.T.ravel(), fit.bse.T.ravel(), low, high, fit.pvalues.T.ravel()]
    except ValueError, np.linalg.LinAlgError:
        return np.full((5, max(1, len(table.schema.row_columns[-1].classes) - 1) * z.shape[1]), np.nan)


def _cox(table: Table, z: Numbers, errors: str) -> Any:  # noqa: ANN401  five arrays
    """Asks lifelines, or R if lifelines does not converge. Only R's cluster errors allow for ties."""
    import pandas as pd
    from lifelines import CoxPHFitter  # type: ignore[import-not-found, unused-ignore]
    from lifelines.exceptions import ConvergenceError, ConvergenceWarning  # type: ignore[import-not-found, unused-ignore]

    rows = pd.DataFrame(z).add_prefix("x").assign(time=table.rows[:, -2], y=table.rows[:, -1], site=table.sites)
    if errors == "model":
        try:
            warnings.filterwarnings("error", "Newton-Raphson", ConvergenceWarning)
            tight = {"precision": 1e-9, "r_precision": 1e-14, "step_size": 1.0, "max_steps": 30}
            summary = CoxPHFitter().fit(rows, "time", "y", strata=["site"], fit_options=tight).summary
            return summary[["coef", "se(coef)", "coef lower 95%", "coef upper 95%", "p"]].to_numpy().T
        except ConvergenceError, ConvergenceWarning:
            pass
    process = _r_process()
    assert process.stdin is not None
    assert process.stdout is not None
    with TemporaryDirectory() as folder:
        file = Path(folder, "rows.csv")
        rows.assign(patient=rows.index if table.patients is None else table.patients).to_csv(file, index=False)
        process.stdin.write(f"{file}\n")
        if not (line := process.stdout.readline()):
            raise BenchFailed("R has ended. Remedy: install its package survival")
    values, *by_kind = np.reshape(json.loads(line) or np.full(3 * z.shape[1], np.nan), (3, -1))
    error = by_kind[errors == "cluster"]
    return [values, error, *stats.norm.interval(0.95, values, error), 2 * stats.norm.sf(np.abs(values) / error)]


@cache
def _r_process() -> subprocess.Popen[str]:
    """Starts R, which answers each file's name with its fit. It ends with this process, which closes its input."""
    command = ["Rscript", "-e", _COXPH.strip()]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
