"""The figures that the table and the heat map of an experiment show, with their names, units and digits."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pnode.testbed.experiments.summary import ACCURACY, Row, Spread

_GAP_LEAST = 10.0
"""The least gap that gets the last colour, in percentage points, so that small gaps look small."""


@dataclass(frozen=True, slots=True)
class Measure:
    """One figure of each cell.

    Args:
        column: its name in the table.
        title: its name in the heat map.
        factor: turns the row's value into the unit that is shown.
        full: the end of the scale for percent and percentage points, which have one decimal. It is None for any other
            unit, which has significant digits.
        is_harm: whether more is known to be worse.
    """

    column: str
    title: str
    value: Callable[[Row], Spread | None]
    factor: float = 1
    full: float | None = None
    is_harm: bool = False

    def text(self, spread: Spread, plus_minus: str = " ± ") -> str:
        return (spread.digits if self.full is None else spread.text)(self.factor, plus_minus)


REACHED = Measure(
    "reached %", "aggregations reached, %", lambda row: row.reached and Spread(row.reached.mean, None), 100, 100
)


def metric_of(rows: Sequence[Row]) -> str:
    """Returns the name of the rows' metric. Their tasks may have several."""
    return " or ".join(dict.fromkeys(row.metric for row in rows if row.metric)) or ACCURACY


def measures(rows: Sequence[Row]) -> list[Measure]:
    """Returns the measures that any of the rows has. Only an accuracy is in percent.

    The user's metric may be better high or low, so its lowest value is not called the worst.
    """
    if (metric := metric_of(rows)) == ACCURACY:
        scores = (
            Measure("mean %", "mean accuracy, %", lambda row: row.mean, 100, 100),
            Measure("worst %", "worst honest accuracy, %", lambda row: row.worst, 100, 100),
            Measure("gap", "points below the reference", lambda row: row.gap, 1, _GAP_LEAST, is_harm=True),
        )
    else:
        scores = (
            Measure(metric, f"mean {metric}", lambda row: row.mean),
            Measure("lowest", f"lowest honest {metric}", lambda row: row.worst),
            Measure("gap", f"{metric} below the reference", lambda row: row.gap, 1 / 100),
        )
    others = (
        Measure("loss", "test loss", lambda row: row.loss, is_harm=True),
        Measure("diameter", "honest diameter", lambda row: row.diameter, is_harm=True),
    )
    return [one for one in (*scores, *others, REACHED) if any(one.value(row) for row in rows)]
