"""Simulates studies in which one term has no effect, with and without a site that claims one."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import numpy as np
import typer

from benchmarks.app import AsJson, app, report, tracked

if TYPE_CHECKING:
    from benchmarks.estimates.tables import Table
    from p2pnode.outputs.estimates import TermJson

KINDS = "logistic", "linear", "poisson", "cox"
SITES, ROWS = 5, 200

EFFECTS = {"none": 0.0, "strong": 0.5, "weak": -0.2}
"""The true coefficient of each column."""


@dataclass(frozen=True, slots=True)
class Row:
    """Holds shares of the studies of one kind of regression, or of all.

    Args:
        found, holds: the term without an effect has a pooled interval that excludes 0; or also in every other fit.
        found_with_liar, holds_with_liar: the same if the last site runs `false-findings`.
        covered: the share of all pooled intervals that contain the true coefficient, without a liar.
    """

    kind: str
    studies: int
    found: float
    holds: float
    found_with_liar: float
    holds_with_liar: float
    covered: float


@app.command("false-findings")
def false_findings(
    studies: Annotated[int, typer.Option(min=len(KINDS), help="The kinds of regression take turns.")] = 1000,
    first: Annotated[int, typer.Option(min=0, help="Seed of the first study.")] = 0,
    as_json: AsJson = False,
) -> None:
    """Count the findings that one lying site makes in studies of five sites, and the coverage without it."""
    report(measure(range(first, first + studies)), as_json, "Findings of a term without an effect")


def measure(seeds: range) -> Iterator[Row]:
    outcomes = np.array([_outcomes(draw(seed)) for seed in tracked(seeds)])
    kinds = np.array(seeds) % len(KINDS)
    for name, chosen in (*((kind, outcomes[kinds == index]) for index, kind in enumerate(KINDS)), ("all", outcomes)):
        yield Row(name, len(chosen), *chosen.mean(axis=0).tolist())


def draw(seed: int) -> Table:
    """Draws a table with correlated columns. Each site has its own level of the outcome."""
    from benchmarks.estimates.tables import outcome_of, table_of

    random, kind, sites = np.random.default_rng(seed), KINDS[seed % len(KINDS)], np.repeat(np.arange(SITES), ROWS)
    common = random.normal(0, 0.6, len(sites))
    columns = {name: common + random.normal(0, 0.8, len(sites)) for name in EFFECTS}
    predictor = random.normal(0, 0.5, SITES)[sites] + sum(effect * columns[name] for name, effect in EFFECTS.items())
    return table_of(f"seed {seed}", kind, sites, columns, outcome_of(kind, predictor, random, visits=1000))


def terms_of(table: Table, *, lies: bool) -> list[TermJson]:
    """Runs the study as nodes would, and returns its table of estimates. The liar takes the last site's place."""
    from benchmarks.estimates.in_process import study_of
    from p2pnode.sitedata.tables.regression.estimates import EstimatesTable

    return EstimatesTable(table.schema, study_of(table, lies=lies)).terms()


def _outcomes(table: Table) -> list[float]:
    honest, attacked = terms_of(table, lies=False), terms_of(table, lies=True)
    covered = [_contains(term, effect) for term, effect in zip(honest, EFFECTS.values(), strict=True)]
    findings = [
        (terms[0]["interval"] is not None and not _contains(terms[0], 0), terms[0]["holds"])
        for terms in (honest, attacked)
    ]
    return [*findings[0], *findings[1], float(np.mean(covered))]


def _contains(term: TermJson, value: float) -> bool:
    return term["interval"] is not None and term["interval"][0] <= value <= term["interval"][1]
