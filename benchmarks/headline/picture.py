"""Draws each seed's accuracy under its worst attack, for each row of the README's table."""

import math
from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter

from benchmarks.headline.table import ALONE, MARK, Row


def draw(rows: Sequence[Row], file: Path) -> None:
    """A bar is the mean of the seeds, and a dot is one seed."""
    figure = Figure(figsize=(8, 3.1), layout="constrained")
    axes = figure.subplots()
    for place, row in enumerate(rows):
        colour = "0.75" if row.network in (MARK, ALONE) else "C0" if row.on_real_nodes else "C1"
        axes.barh(place, row.attacked, color=colour, height=0.6)
        axes.plot(row.seeds, [place] * len(row.seeds), "o", color="black", markersize=3)
        is_ruined = math.isnan(row.attacked)
        label = "diverges" if is_ruined else f"{row.attacked:.0f} %"
        axes.text(90, place, label, va="center", ha="right")
    axes.set_yticks(range(len(rows)), [row.network for row in rows])
    axes.set_title("Test accuracy under the worst attack found", loc="left", fontsize="medium", fontweight="bold")
    axes.set(xlim=(0, 90), ylim=(len(rows) - 0.5, -0.5))
    axes.spines[["top", "right"]].set_visible(False)
    axes.xaxis.set_major_formatter(PercentFormatter(100, decimals=0))
    figure.savefig(file, dpi=110)
