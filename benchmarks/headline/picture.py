"""Draws each network's accuracy over time, under its own worst attack."""

from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter
from numpy.typing import NDArray

from benchmarks.headline.networks import ALONE, BYZFL, UNDEFENDED
from benchmarks.headline.table import results_of, rows
from benchmarks.quality.results import Results
from p2pnode.testbed.experiments.grid import NO_ATTACK


def draw(known: Results, file: Path) -> None:
    """A line is the mean of the seeds, and its band is their range."""
    figure = Figure(figsize=(8, 3.8), layout="constrained")
    axes = figure.add_subplot()
    calm = _curves(known, UNDEFENDED, NO_ATTACK).mean(axis=0)
    axes.plot(*calm.T, color="black", linestyle="--", linewidth=1, label="plain averaging, no attacker")
    for row in rows(known):
        if row.attack is None:
            axes.axhline(row.all_honest / 100, color="black", linestyle=":", linewidth=1, label=_label(row.network))
            continue
        gradients, scores = _curves(known, row.network, row.attack).T
        (line,) = axes.plot(gradients[:, 0], scores.mean(axis=1), label=_label(row.network), linewidth=2)
        axes.fill_between(
            gradients[:, 0], scores.min(axis=1), scores.max(axis=1), color=line.get_color(), alpha=0.12, lw=0
        )
    axes.set_title("One of five sites runs the worst attack found", loc="left", fontweight="bold")
    axes.set(xlabel="gradients computed at each site", ylabel="test accuracy", ylim=(0, 0.9), xmargin=0)
    axes.yaxis.set_major_formatter(PercentFormatter(1))
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(frameon=False, loc="outside right center")
    figure.savefig(file, dpi=110)


def _curves(known: Results, network: str, attack: str) -> NDArray[np.float64]:
    """Returns an array of the shape (seeds, points, 2). It ends where a run that has diverged ends."""
    curves = [result.curve or () for result in results_of(known, network, attack)]
    return np.array([curve[: min(map(len, curves))] for curve in curves], np.float64).reshape(len(curves), -1, 2)


def _label(network: str) -> str:
    if network.startswith(BYZFL):
        return "ByzFL's best rule"
    return {UNDEFENDED: "plain averaging", ALONE: "one site alone"}.get(network, network)
