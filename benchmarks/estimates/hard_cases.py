"""Tables that are hard for a regression, each with the terms for which the data have no estimate.

Every other term must have the library's estimate, and every other coefficient of the model the library's value.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np

from benchmarks.estimates.tables import Table, outcome_of, table_of


@dataclass(frozen=True, eq=False)
class Case:
    """A table, and what is right for it.

    Args:
        gaps: why the pooled fit has no estimate of a term, by the term's column or by `column = category`.
        errors: the kind of the pooled fit's standard errors.
    """

    table: Table
    gaps: Mapping[str, str] = field(default_factory=dict)
    errors: str = "model"


def hard_cases(seed: int = 0) -> Iterator[Case]:
    """Yields the cases. Most have three sites of 400 rows, and the columns `age` and `drug`."""
    random, rows = np.random.default_rng(seed), 1200
    sites, age, drug = np.arange(rows) // 400, random.normal(62, 10, rows).round(), random.integers(2, size=rows)
    usual, predictor = {"age": age, "drug": drug}, 0.03 * (age - 62) - 0.5 * drug + 0.3 * sites

    def noise() -> np.ndarray:
        return random.normal(size=rows)

    def drawn(name: str, kind: str, effect: np.ndarray | float = 0.0, **more: np.ndarray) -> Table:
        return table_of(name, kind, sites, usual | more, outcome_of(kind, predictor + effect, random))

    many = {"age": np.tile(age, 15), "drug": np.tile(drug, 15)}
    rare = outcome_of("logistic", np.tile(predictor, 15) - 6, random)
    yield Case(table_of("0.3 % events", "logistic", np.tile(sites, 15), many, rare))

    yield Case(drawn("correlation 0.9999", "logistic", twin=age + 0.14 * noise()))

    day, first, second = random.integers(7, size=rows), noise().round(2), noise().round(2)
    sums = {"first": first, "second": second, "total": (first + second).round(2)}
    table = drawn("collinear columns", "logistic", 1.0 * (day > 4), day=day, weekend=1.0 * (day > 4), **sums)
    yield Case(table, dict.fromkeys(["day = f", "day = g", "weekend", *sums], "collinear"))

    table = drawn("no site has the contrast", "cox", arm=1 * (sites == 2), beds=np.array([120.0, 333, 871])[sites])
    yield Case(table, dict.fromkeys(["arm = b", "beds"], "no contrast"))

    table = table_of("complete separation", "logistic", sites, usual, [age > 65])
    yield Case(table, dict.fromkeys(["age", "drug = b"], "separation"))

    stage = random.choice(3, rows, p=[0.5, 0.45, 0.05])
    for kind in "logistic", "cox":
        table = drawn(f"a category without events, {kind}", kind, -50.0 * (stage == 2), stage=stage)
        yield Case(table, {"stage = c": "separation"})

    yield Case(drawn("a site without events", "poisson", -50.0 * (sites == 1)))

    (classes,) = outcome_of("multinomial", predictor, random)
    lacking = np.where(sites == 0, np.maximum(classes, 1), np.where(sites == 1, np.minimum(classes, 1), classes))
    yield Case(table_of("sites without a class", "multinomial", sites, usual, [lacking]))

    yield Case(table_of("three distinct times", "cox", sites, usual, outcome_of("cox", predictor + 1, random, 3)))

    exposure = 10 ** random.uniform(-2, 7, rows)
    counts = random.poisson(exposure * np.exp(predictor))
    yield Case(table_of("exposures and counts up to millions", "poisson", sites, usual, [exposure, counts]))

    yield Case(drawn("overdispersion", "poisson", 2 + np.log(random.gamma(0.7, 1, rows))), errors="sandwich")

    first_row = np.arange(rows) // 5 * 5
    repeated = {"age": age[first_row], "drug": drug[first_row], "dose": noise()}
    outcome = outcome_of("logistic", (predictor + 1.5 * noise())[first_row], random)
    yield Case(table_of("five rows a patient", "logistic", sites, repeated, outcome, 1.0 * first_row), errors="cluster")

    marker = noise()
    wrong = np.where(np.arange(rows) % 400 == 7, 9999.0 * (1 + sites), marker)
    yield Case(drawn("outliers beyond the clipping", "logistic", 0.5 * marker, marker=wrong))

    yield Case(drawn("empty cells", "linear", marker, marker=np.where((sites == 0) | (age > 70), np.nan, marker)))

    year = 1.0 * random.integers(2010, 2021, rows)
    yield Case(drawn("year and its square", "logistic", 0.03 * (year - 2015) ** 2, year=year, square=year**2))

    yield Case(table_of("residuals of a millionth", "linear", sites, usual, [predictor - 0.3 * sites + 1e-6 * noise()]))

    tiny = np.where(np.arange(rows) < 5, 3, sites)
    yield Case(table_of("a site of five rows", "logistic", tiny, usual, outcome_of("logistic", predictor, random)))
