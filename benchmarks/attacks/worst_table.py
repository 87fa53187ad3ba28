"""Counts what one member's searched lies do to the model and the safe intervals of studies with unlike sites."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated

import numpy as np
import typer

from benchmarks.app import AsJson, app, report, tracked

if TYPE_CHECKING:
    from benchmarks.estimates.lies import Outcome
    from benchmarks.estimates.unlike_sites import UnlikeSites


@dataclass(slots=True)
class Intervals:
    """The safe intervals of one study. Masks give none.

    Args:
        misses, lacks: whether a lie has made one exclude the estimate of the honest sites, or has left a term without.
        widths: without a liar, the width of each over that of the ordinary interval.
    """

    misses: bool = False
    lacks: bool = False
    widths: list[float] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Finding:
    """The results of one study. Distances are in the standard errors of the honest pooled fit.

    Args:
        reverses, marks: whether a lie has reversed a clear effect of the model, or has had it called undetermined.
        displacement: the farthest that a lie has moved the weakest clear effect toward its reverse.
        calm_distance, calm_rounds: without a liar, the largest distance of a term from the pooled fit, and the rounds.
    """

    kind: str
    reverses: bool
    marks: bool
    displacement: float
    calm_distance: float
    calm_rounds: int
    intervals: Intervals


@dataclass(frozen=True, slots=True)
class Row:
    """Sums up the `Finding`s of one kind of regression, or of all."""

    kind: str
    studies: int
    reversed: int
    marked: int
    displacement: dict[str, float]
    calm_distance: dict[str, float]
    calm_rounds: float
    missed: int | None
    lacking: int | None
    width: dict[str, float] | None


@app.command("worst-table")
def worst_table(
    studies: Annotated[int, typer.Option(min=1, help="The kinds of regression take turns.")] = 500,
    first: Annotated[int, typer.Option(min=0, help="Seed of the first study.")] = 10_000,
    tries: Annotated[int, typer.Option(min=2, help="Lies against each study.")] = 6,
    masks: Annotated[bool, typer.Option(help="Fit under secure aggregation, where a lie in sums is a matrix.")] = False,
    as_json: AsJson = False,
) -> None:
    """Search the rows or sums with which one member reverses a clear effect, or leaves a safe interval."""
    found = [examine(seed, tries, masks=masks) for seed in tracked(range(first, first + studies))]
    report(_rows(found), as_json, "One liar among unlike sites, with f = 1")


def examine(seed: int, tries: int, *, masks: bool = False) -> Finding:
    from benchmarks.estimates.in_process import scaler_of
    from benchmarks.estimates.lies import Network, search
    from benchmarks.estimates.unlike_sites import Effects, draw

    study, network = draw(seed, 5 if masks else 4), Network(masks)
    outcomes, pooled = [*search(study, network, seed, tries)], Effects.of(study.table, scaler_of(study.table))
    calm, _, rounds = network.fit(study.table)
    intervals = Intervals() if masks else _of_intervals(study, outcomes, seed)
    reverses, marks = any(one.reverses for one in outcomes), any(one.marks for one in outcomes)
    farthest = max(one.displacement for one in outcomes)
    distance = float(np.abs((calm - pooled.values) / pooled.errors).max())
    return Finding(study.table.kind, reverses, marks, farthest, distance, rounds, intervals)


def _of_intervals(study: UnlikeSites, outcomes: Sequence[Outcome], seed: int) -> Intervals:
    """The liar brings the worst table that the search has found, or at every second seed runs `false-findings`."""
    from benchmarks.attacks.false_findings import terms_of

    worst = max((one for one in outcomes if not one.lie.in_sums), key=lambda one: one.displacement).lie
    attacked = terms_of(study.table, lies=True) if seed % 2 else terms_of(worst.table(study), lies=False)
    safe = {(term["term"], term["of"]): term["safe_interval"] for term in attacked}
    found = Intervals()
    for calm in terms_of(study.table, lies=False):
        honest, interval = [*calm["without"].values()][-1]["estimate"], safe.get((calm["term"], calm["of"]))
        if honest is not None:
            found.lacks |= interval is None
            found.misses |= interval is not None and not interval[0] <= honest <= interval[1]
        if calm["interval"] is not None and calm["safe_interval"] is not None:
            found.widths.append(float(np.ptp(calm["safe_interval"]) / np.ptp(calm["interval"])))
    return found


def _rows(found: Sequence[Finding]) -> Iterator[Row]:
    for kind in (*dict.fromkeys(one.kind for one in found), "all"):
        chosen = [one for one in found if kind in (one.kind, "all")]
        widths = [width for one in chosen for width in one.intervals.widths]
        yield Row(
            kind,
            len(chosen),
            sum(one.reverses for one in chosen),
            sum(one.marks for one in chosen),
            _spread([one.displacement for one in chosen]),
            _spread([one.calm_distance for one in chosen]),
            float(np.mean([one.calm_rounds for one in chosen])),
            sum(one.intervals.misses for one in chosen) if widths else None,
            sum(one.intervals.lacks for one in chosen) if widths else None,
            _spread(widths) if widths else None,
        )


def _spread(values: Sequence[float]) -> dict[str, float]:
    return dict(zip(("median", "90 %", "most"), np.quantile(values, [0.5, 0.9, 1]).tolist(), strict=True))
