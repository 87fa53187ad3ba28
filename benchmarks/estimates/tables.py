"""Draws the tables of the seeded search: rare outcomes, correlated columns, unequal sites and ties."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.statistics import Numbers

KINDS = "linear", "logistic", "multinomial", "poisson", "cox"


@dataclass(frozen=True, eq=False)
class Table:
    """The rows of all sites of one study.

    Args:
        rows: the values of the schema's `row_columns`, with the index of each category, and NaN for an empty cell.
        sites: the index of each row's site.
        patients: a number for each row's patient, if the schema has a group.
    """

    name: str
    kind: str
    schema: DataSchema
    rows: Numbers
    sites: Numbers
    patients: Numbers | None = None

    @property
    def members(self) -> range:
        return range(int(self.sites.max()) + 1)

    def only(self, kept: NDArray[np.bool_]) -> Self:
        patients = None if self.patients is None else self.patients[kept]
        return replace(self, rows=self.rows[kept], sites=self.sites[kept], patients=patients)

    def of_sites(self) -> list[Self]:
        return [self.only(self.sites == member) for member in self.members]


def table_of(
    name: str,
    kind: str,
    sites: ArrayLike,
    columns: Mapping[str, np.ndarray],
    outcome: Sequence[ArrayLike],
    patients: np.ndarray | None = None,
) -> Table:
    """Builds a table with its schema. A column of integers has categories, and one with empty cells an indicator.

    Args:
        outcome: any time or exposure, and then the target.
    """
    features = tuple(
        Column(name=key, categories=tuple("abcdefghij"[: cells.max() + 1]))
        if cells.dtype.kind == "i"
        else Column(name=key, indicator=bool(np.isnan(cells).any()))
        for key, cells in columns.items()
    )
    classes = {"logistic": ("0", "1"), "cox": ("0", "1"), "multinomial": ("0", "1", "2")}.get(kind, ())
    schema = DataSchema(
        statistics="agreed",
        columns=features,
        target=Column(name="y", categories=classes, events=("1",) if kind == "cox" else ()),
        loss="cox" if kind == "cox" else "poisson" if kind == "poisson" else None,
        time=Column(name="time") if kind == "cox" else None,
        exposure=Column(name="exposure") if kind == "poisson" and len(outcome) == 2 else None,
        group=None if patients is None else "patient",
    )
    rows = np.column_stack([*columns.values(), *outcome]).astype(np.float64)
    return Table(name, kind, schema, rows, np.asarray(sites, np.float64), patients)


def outcome_of(kind: str, predictor: Numbers, random: np.random.Generator, visits: int = 30) -> list[ArrayLike]:
    """Draws an outcome from the model of this kind. Times are whole numbers up to `visits`, so many are tied."""
    rows = len(predictor)
    if kind == "linear":
        return [predictor + random.normal(size=rows)]
    if kind == "poisson":
        return [random.poisson(np.exp(predictor.clip(max=12)))]
    if kind == "cox":
        event = np.ceil(visits * random.exponential(np.exp(-predictor.clip(-100))))
        censoring = random.integers(1, visits + 1, rows)
        return [np.minimum(event, censoring), event <= censoring]
    scores = np.column_stack([np.zeros(rows), predictor, -0.5 - predictor / 2][: 2 + (kind == "multinomial")])
    return [(scores + random.gumbel(size=scores.shape)).argmax(1)]


def draw(seed: int, rows_max: int = 4000) -> Table:
    """Draws a table of two to six sites, each with 30 to `rows_max` rows. The kinds take turns."""
    random, kind = np.random.default_rng([78, seed]), KINDS[seed % len(KINDS)]
    sizes = np.geomspace(30, rows_max)[random.integers(50, size=random.integers(2, 7))].astype(int)
    sizes[0] = max(sizes[0], rows_max // 10)
    sites = np.repeat(np.arange(len(sizes)), sizes)
    has_patients = random.random() < 0.25
    patients = np.cumsum((random.random(len(sites)) < 0.4) | (np.diff(sites, prepend=-1) > 0)) * 1.0
    units = patients.astype(int) if has_patients else np.arange(len(sites))

    def of_patients() -> Numbers:
        return np.take(random.normal(size=len(sites) + 1), units)

    correlation, common = random.choice([0, 0.5, 0.9, 0.99]), of_patients()
    columns: dict[str, np.ndarray] = {}
    predictor = random.normal(0, 0.5, len(sizes))[sites] + has_patients * 0.5 * of_patients()
    for index in range(random.integers(2, 9)):
        own = of_patients() if random.random() < 0.5 else random.normal(size=len(sites))
        values = np.sqrt(correlation) * common + np.sqrt(1 - correlation) * own
        values += random.normal(0, 0.2, len(sizes))[sites]
        form = random.choice(["number", "skewed", "empty", "category"], p=[0.45, 0.15, 0.1, 0.3]) if index else "number"
        if form == "category":
            cuts = np.quantile(values, np.sort(random.uniform(0.03, 0.97, random.integers(1, 4))))
            columns[f"x{index}"] = levels = np.searchsorted(cuts, values).astype(np.int64)
            predictor += random.normal(0, 0.5, 4)[levels]
            continue
        predictor += random.normal(0, 0.4) * values
        values = np.exp(values) if form == "skewed" else values + random.choice([0, 5, 100])
        values = values.round(random.choice([1, 4])) * 10.0 ** random.integers(-2, 4)
        columns[f"x{index}"] = np.where((form == "empty") & (random.random(len(sites)) < 0.15), np.nan, values)
    predictor += random.choice([0, -2, -4.5]) - predictor.mean()
    if kind == "poisson" and random.random() < 0.5:
        predictor += np.log(random.gamma(2, 0.5, len(sites))) + 2  # the counts vary too much
    exposure = []
    if kind == "poisson" and random.random() < 0.5:
        exposure = [random.lognormal(0, 1, len(sites)).round(3) + 0.001]
        predictor += np.log(exposure[0])
    outcome = [*exposure, *outcome_of(kind, predictor, random, int(random.choice([4, 30, 1000])))]
    return table_of(f"seed {seed}", kind, sites, columns, outcome, patients if has_patients else None)
