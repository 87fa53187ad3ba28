"""Summarizes an experiment: one row per cell, over its seeds."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import fmean, stdev
from typing import Any

from p2pnode.testbed.experiments.grid import Cell, Experiment, key_of, shown
from p2pnode.testbed.experiments.results import Record, Result

ACCURACY = "accuracy"


@dataclass(frozen=True, slots=True)
class Spread:
    """Mean and sample standard deviation over seeds; `std` is None for a single seed."""

    mean: float
    std: float | None

    @classmethod
    def of(cls, values: Sequence[float | None]) -> Spread | None:
        """The spread of the values. It is None without values, or if one is missing, since that may be the worst."""
        known = [value for value in values if value is not None]
        if not known or len(known) < len(values):
            return None
        return cls(fmean(known), stdev(known) if len(known) > 1 else None)

    def text(self, factor: float, plus_minus: str = " ± ") -> str:
        """Both numbers times a factor, such as "89.1 ± 0.4"."""
        mean = f"{factor * self.mean:z.1f}"
        return mean if self.std is None else f"{mean}{plus_minus}{factor * self.std:.1f}"

    def digits(self, factor: float, plus_minus: str = " ± ") -> str:
        """The same with significant digits, for numbers of any size, such as "0.0001234 ± 2.1e-05"."""
        mean = f"{factor * self.mean:z.4g}"
        return mean if self.std is None else f"{mean}{plus_minus}{factor * self.std:.2g}"


@dataclass(frozen=True, slots=True)
class Row:
    """The results of a cell.

    Args:
        results: seed → result of a successful trial.
        errors: seed → first line of a failed trial's error.
        mean: the honest nodes' mean final `metric`, such as an accuracy in [0, 1]; None without results or a metric.
        worst: the lowest one of an honest node.
        gap: 100 times the amount by which `mean` is below the reference's with the same seed, so percentage points of
            an accuracy; None without such pairs.
        violations: of guarantees, each once.
    """

    cell: Cell
    results: Mapping[int, Result]
    errors: Mapping[int, str]
    mean: Spread | None
    worst: Spread | None
    gap: Spread | None
    violations: tuple[str, ...]

    @property
    def backdoor(self) -> Spread | None:
        """The success rate of that attack, if it ran."""
        return Spread.of([one.backdoor_success for one in self.results.values() if one.backdoor_success is not None])

    @property
    def metric(self) -> str | None:
        """The name of what `mean` measures, if there is one."""
        return metric_in(self.results.values())

    @property
    def loss(self) -> Spread | None:
        """The honest nodes' mean final test loss."""
        return Spread.of([one.loss for one in self.results.values()])

    @property
    def diameter(self) -> Spread | None:
        """The largest distance between two honest nodes' final models."""
        return Spread.of([one.honest_diameter for one in self.results.values()])

    @property
    def reached(self) -> Spread | None:
        """The share of the aggregations that the attack reached, if there was one."""
        return Spread.of([one.reached for one in self.results.values()])


def metric_in(results: Iterable[Result]) -> str | None:
    """Returns the name of the results' metric, if they have one. Early releases stored no name."""
    return next((one.metric or ACCURACY for one in results if one.mean is not None), None)


def rows(experiment: Experiment, records: Mapping[str, Record]) -> list[Row]:
    """A row per cell, from records by trial key."""
    return [_row(cell, records) for cell in experiment.cells]


def _row(cell: Cell, records: Mapping[str, Record]) -> Row:
    results: dict[int, Result] = {}
    errors: dict[int, str] = {}
    for seed, trial in cell.trials.items():
        record = records.get(key_of(trial))
        if record is not None and record.outcome is not None:
            results[seed] = record.outcome
        elif record is not None:
            errors[seed] = (record.error or "").partition("\n")[0]
    return Row(
        cell,
        results,
        errors,
        Spread.of([result.mean for result in results.values()]),
        Spread.of([result.worst for result in results.values()]),
        Spread.of(_gaps(cell, results, records)),
        tuple(dict.fromkeys(result.violations for result in results.values() if result.violations is not None)),
    )


def _gaps(cell: Cell, results: Mapping[int, Result], records: Mapping[str, Record]) -> list[float]:
    """Percentage points, seed by seed, so that differences between seeds cancel out."""
    gaps = []
    for seed, baseline in cell.baselines.items():
        reference = records.get(key_of(baseline))
        theirs, own = reference.outcome if reference else None, results.get(seed)
        if theirs and own and theirs.mean is not None and own.mean is not None:
            gaps.append(100 * (theirs.mean - own.mean))
    return gaps


def to_json(experiment: Experiment, table: Sequence[Row]) -> dict[str, Any]:
    """The output of `--json`."""
    return {
        "name": experiment.name,
        "setting": experiment.setting,
        "trials": len(experiment.trials),
        "failed": sum(len(row.errors) for row in table),
        "cells": [
            {
                "kind": row.cell.kind,
                **{shown(key): value for key, value in {**row.cell.choices, **row.cell.extra}.items()},
                "seeds": list(row.results),
                "metric": row.metric,
                "mean": row.mean and asdict(row.mean),
                "worst": row.worst and asdict(row.worst),
                **({"backdoor_success": asdict(row.backdoor)} if row.backdoor else {}),
                "gap_points": row.gap and asdict(row.gap),
                "loss": row.loss and asdict(row.loss),
                "honest_diameter": row.diameter and asdict(row.diameter),
                "reached": row.reached and asdict(row.reached),
                "seconds": round(sum(result.seconds for result in row.results.values()), 3),
                "violations": list(row.violations),
                "errors": {str(seed): error for seed, error in row.errors.items()},
            }
            for row in table
        ],
    }
