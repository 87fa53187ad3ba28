"""Summarizes an experiment: one row per cell, over its seeds."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import fmean, stdev
from typing import Any

from p2pnode.testbed.experiments.grid import Cell, Experiment, key_of, shown
from p2pnode.testbed.experiments.results import Record, Result


@dataclass(frozen=True, slots=True)
class Spread:
    """Mean and sample standard deviation over seeds; `std` is None for a single seed."""

    mean: float
    std: float | None

    @classmethod
    def of(cls, values: Sequence[float]) -> "Spread | None":
        """The spread of the values; None without values."""
        return cls(fmean(values), stdev(values) if len(values) > 1 else None) if values else None

    def text(self, factor: float, plus_minus: str = " ± ") -> str:
        """Both numbers times a factor, such as "89.1 ± 0.4"."""
        mean = f"{factor * self.mean:z.1f}"
        return mean if self.std is None else f"{mean}{plus_minus}{factor * self.std:.1f}"


@dataclass(frozen=True, slots=True)
class Row:
    """The results of a cell.

    Args:
        results: seed → result of a successful trial.
        errors: seed → first line of a failed trial's error.
        mean: mean final accuracy of the honest nodes, in [0, 1]; None without results.
        worst: final accuracy of the worst honest node.
        gap: percentage points by which `mean` is below the reference's with the same seed; None without such pairs.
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
        if seed in results and reference is not None and reference.outcome is not None:
            gaps.append(100 * (reference.outcome.mean - results[seed].mean))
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
                "mean": row.mean and asdict(row.mean),
                "worst": row.worst and asdict(row.worst),
                **({"backdoor_success": asdict(row.backdoor)} if row.backdoor else {}),
                "gap_points": row.gap and asdict(row.gap),
                "seconds": round(sum(result.seconds for result in row.results.values()), 3),
                "violations": list(row.violations),
                "errors": {str(seed): error for seed, error in row.errors.items()},
            }
            for row in table
        ],
    }
