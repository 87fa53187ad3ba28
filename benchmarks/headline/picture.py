"""Draws each network's accuracy over time, under its own worst attack."""

from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter
from numpy.typing import NDArray

from benchmarks.headline.networks import BYZFL, LONGER, UNDEFENDED
from benchmarks.headline.table import results_of, rows
from benchmarks.quality.results import Results
from p2pnode.testbed.experiments.grid import NO_ATTACK


def draw(known: Results, file: Path) -> None:
    """A line is the mean of the seeds, and its band is their range."""
    figure = Figure(figsize=(9, 3.9), layout="constrained")
    searched, longer = figure.subplots(1, 2, sharey=True)
    calm = _curves(known, UNDEFENDED, NO_ATTACK).mean(axis=0)
    searched.plot(*calm.T, color="black", linestyle="--", linewidth=1, label="plain averaging, no attacker")
    *networks, alone = rows(known)
    for row in networks:
        for axes, prefix, attack in ((searched, "", row.attack), (longer, LONGER, row.longer_attack)):
            if attack is not None:
                _plot(axes, _curves(known, prefix + row.network, attack), _label(row.network))
    assert alone.longer_run is not None
    for axes, title, percent in (
        (searched, "One of five sites runs the worst attack found", alone.all_honest),
        (longer, "Longer runs, without a search of their own", alone.longer_run),
    ):
        axes.axhline(percent / 100, color="black", linestyle=":", linewidth=1, label="one site alone, final accuracy")
        axes.set_title(title, loc="left", fontsize="medium", fontweight="bold")
        axes.set(xlabel="steps of SGD at each site", ylim=(0, 0.9), xmargin=0)
        axes.spines[["top", "right"]].set_visible(False)
    searched.set_ylabel("test accuracy")
    searched.yaxis.set_major_formatter(PercentFormatter(1))
    figure.legend(*searched.get_legend_handles_labels(), frameon=False, loc="outside lower center", ncols=3)
    figure.savefig(file, dpi=110)


def _plot(axes: Axes, curves: NDArray[np.float64], label: str) -> None:
    gradients, scores = curves[0, :, 0], curves[:, :, 1]
    (line,) = axes.plot(gradients, scores.mean(axis=0), label=label, linewidth=2)
    axes.fill_between(gradients, scores.min(axis=0), scores.max(axis=0), color=line.get_color(), alpha=0.12, lw=0)


def _curves(known: Results, network: str, attack: str) -> NDArray[np.float64]:
    """Returns an array of the shape (seeds, points, 2). It ends where a run that has diverged ends."""
    curves = [result.curve or () for result in results_of(known, network, attack)]
    return np.array([curve[: min(map(len, curves))] for curve in curves], np.float64).reshape(len(curves), -1, 2)


def _label(network: str) -> str:
    if network.startswith(BYZFL):
        return "ByzFL's most robust rule"
    return "plain averaging, attacked" if network == UNDEFENDED else network
