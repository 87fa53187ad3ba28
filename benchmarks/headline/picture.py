"""Draws each network's accuracy over time under its own worst attack."""

from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter
from numpy.typing import NDArray

from benchmarks.headline.networks import BYZFL, RECIPES, UNDEFENDED
from benchmarks.headline.table import results_of, rows
from benchmarks.quality.results import Results
from p2pnode.testbed.experiments.grid import NO_ATTACK


def draw(known: Results, file: Path) -> None:
    """A line is the mean of the seeds, and its band is their range."""
    figure = Figure(figsize=(8, 4.1), layout="constrained")
    axes = figure.subplots()
    calm = _curves(known, RECIPES[0], NO_ATTACK).mean(axis=0)
    axes.plot(*calm.T, color="black", linestyle="--", linewidth=1, label=f"{RECIPES[0]}, no attacker")
    *networks, alone = rows(known)
    for row in networks:
        _plot(axes, _curves(known, row.network, str(row.attack)), _label(row.network))
    axes.axhline(alone.all_honest / 100, color="black", linestyle=":", linewidth=1, label="one site alone, at the end")
    axes.set_title("Each network under the worst attack found", loc="left", fontsize="medium", fontweight="bold")
    axes.set(xlabel="steps of SGD at each site", ylabel="test accuracy", ylim=(0, 0.9), xmargin=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.yaxis.set_major_formatter(PercentFormatter(1))
    figure.legend(frameon=False, loc="outside lower center", ncols=3)
    figure.savefig(file, dpi=110)


def _plot(axes: Axes, curves: NDArray[np.float64], label: str) -> None:
    gradients, scores = curves[0, :, 0], curves[:, :, 1]
    label += "" if len(gradients) else " (diverges at once)"
    (line,) = axes.plot(gradients, scores.mean(axis=0), label=label, linewidth=2)
    axes.fill_between(gradients, scores.min(axis=0), scores.max(axis=0), color=line.get_color(), alpha=0.12, lw=0)


def _curves(known: Results, network: str, attack: str) -> NDArray[np.float64]:
    """Returns an array of the shape (seeds, points, 2). It ends where a run that has diverged ends."""
    curves = [result.curve or () for result in results_of(known, network, attack)]
    return np.array([curve[: min(map(len, curves))] for curve in curves], np.float64).reshape(len(curves), -1, 2)


def _label(network: str) -> str:
    if network.startswith(BYZFL):
        return "ByzFL's most robust rule"
    return "plain averaging" if network == UNDEFENDED else network
