"""Plots of an experiment: heat maps of the final figures, and learning curves."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from matplotlib import colormaps, rc_context
from matplotlib.axes import Axes
from matplotlib.colors import Colormap, Normalize, SymLogNorm
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from p2pnode.system.overwriting import head, require_replaceable
from p2pnode.testbed.experiments.grid import Experiment, shown
from p2pnode.testbed.experiments.measures import Measure, measures, metric_of
from p2pnode.testbed.experiments.results import Result
from p2pnode.testbed.experiments.summary import ACCURACY, Row

HEAT_MAP, CURVES = "heatmap.png", "curves.png"

_MARK = "p2pnode experiment"

_DPI = 150
_UNKNOWN = "#dddddd"
_LINEAR_RANGE = 100
"""Values that differ by a larger factor get a logarithmic scale."""

_LINE_COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#882255")
"""Okabe and Ito's palette for colour-blind readers, with wine in place of yellow, which is too bright for lines."""


Colour = str | tuple[float, float, float, float]


@dataclass(frozen=True, slots=True)
class _Course:
    """One kind of curve.

    Args:
        points: of a result. Each has a step and the honest mean, and perhaps the value of the worst honest node.
        limits: of its axis, or None to fit the values.
    """

    label: str
    points: Callable[[Result], Sequence[tuple[float | None, ...]]]
    limits: tuple[float, float] | None = None


def require_no_other_pictures(folder: Path) -> None:
    """Raises `ConfigError` if the plots would replace other files in a folder that has no results yet."""
    for name in (HEAT_MAP, CURVES):
        require_replaceable(folder / name, lambda file: _MARK.encode() in head(file))


@rc_context({"text.parse_math": False, "text.usetex": False})  # labels are the user's text
def write(experiment: Experiment, rows: Sequence[Row], folder: Path) -> list[Path]:
    """Write the plots that the results allow as PNG into the folder, and return their paths."""
    figures = {HEAT_MAP: heat_map(experiment, rows), CURVES: curves(experiment, rows)}
    written = []
    for name, figure in figures.items():
        if figure is not None:
            figure.savefig(folder / name, dpi=_DPI, bbox_inches="tight", pad_inches=0.15, metadata={"Software": _MARK})
            written.append(folder / name)
    return written


def heat_map(experiment: Experiment, rows: Sequence[Row]) -> Figure | None:
    """A panel for each measure of the table.

    It shows cells of the grid. Keys beyond two axes join the rows' labels, so that only seeds are averaged.
    """
    grid = [row for row in rows if row.cell.kind == "grid"]
    if not (panels := measures(grid)):
        return None
    table = _arranged(experiment, grid)
    columns = list(dict.fromkeys(column for _, column in table))
    lines = list(dict.fromkeys(line for line, _ in table))
    across = min(len(panels), 3)
    down = -(-len(panels) // across)
    width = 0.75 * max(len(columns), 3) + 0.4
    labels = 0.085 * max(map(len, lines)) + 0.3
    size = across * (width + 0.5) + labels, down * (0.42 * len(lines) + 1.3) + 0.6
    figure = Figure(figsize=size, layout="constrained")
    for index, panel in enumerate(panels):
        axes = figure.add_subplot(down, across, index + 1)
        _draw_panel(axes, panel, table, lines, columns)
        axes.set_xlabel(shown(experiment.columns or ""))
        if index % across:
            axes.tick_params(labelleft=False)
        else:
            axes.set_ylabel(shown(experiment.rows or ""))
    figure.suptitle(f"{experiment.name}\n{experiment.setting}", fontsize=10)
    return figure


def curves(experiment: Experiment, rows: Sequence[Row]) -> Figure | None:
    """The metric, the loss and the diameter over steps, averaged over seeds. The worst honest node's metric is dashed.

    Each column of the heat map has a panel for each of them, and each row has a colour. The reference is grey.
    """
    metric = metric_of(rows)
    every_course = (
        _Course(f"test {metric}", lambda result: result.curve, (0, 1.02) if metric == ACCURACY else None),
        _Course("test loss", lambda result: result.loss_curve),
        _Course("honest diameter", lambda result: result.diameter_curve),
    )
    grid = [row for row in rows if row.cell.kind == "grid"]
    courses = [course for course in every_course if any(len(_curve(row, course)) for row in grid)]
    table = _arranged(experiment, [row for row in grid if any(len(_curve(row, course)) for course in courses)])
    if not table:
        return None
    columns = list(dict.fromkeys(column for _, column in table))
    lines = list(dict.fromkeys(line for line, _ in table))
    colours = dict(zip(lines, _line_colours(len(lines)), strict=True))
    across = min(len(columns), 4)
    each = -(-len(columns) // across)
    figure = Figure(figsize=(3.2 * across + 2.2, 2.4 * each * len(courses) + 0.8), layout="constrained")
    every = figure.subplots(each * len(courses), across, sharex=True, squeeze=False)
    others = [row for row in rows if row.cell.kind == "reference" and row.results]
    for course, panels in zip(courses, every.reshape(len(courses), -1), strict=True):
        for axes, column in zip(panels, columns, strict=False):
            drawn = [(row, colours[line]) for (line, at), row in table.items() if at == column]
            for row, colour in (*((row, "#999999") for row in others), *drawn):
                _draw_curve(axes, _curve(row, course), colour)
            axes.sharey(panels[0])
            axes.set_title(column, fontsize=9)
            axes.set(xlabel="step", ylabel=course.label)
            axes.label_outer()
            axes.grid(alpha=0.25)
        for axes in panels[len(columns) :]:
            axes.set_visible(False)
        _fit_axis(panels[0], course, [*others, *table.values()])
    dashed = ("worst" if metric == ACCURACY else "lowest") if every_course[0] in courses else None
    _legend(figure, experiment, colours, dashed, reference=bool(others))
    figure.suptitle(f"{experiment.name}\n{experiment.setting}", fontsize=10)
    return figure


def _arranged(experiment: Experiment, grid: Sequence[Row]) -> dict[tuple[str, str], Row]:
    """(row label, column label) → row, in the order of the grid."""
    arranged = {}
    for row in grid:
        choices = row.cell.choices
        varied = [key for key in choices if key not in (experiment.rows, experiment.columns) and _varies(key, grid)]
        line = [choices[experiment.rows]] if experiment.rows else []
        line += [f"{shown(key)} {choices[key]}" for key in varied]
        arranged[", ".join(line), choices[experiment.columns] if experiment.columns else ""] = row
    return arranged


def _varies(key: str, grid: Sequence[Row]) -> bool:
    return len({row.cell.choices[key] for row in grid}) > 1


def _draw_panel(
    axes: Axes, panel: Measure, table: Mapping[tuple[str, str], Row], lines: list[str], columns: list[str]
) -> None:
    values = np.full((len(lines), len(columns)), np.nan)
    for (line, column), row in table.items():
        if (spread := panel.value(row)) is not None:
            values[lines.index(line), columns.index(column)] = panel.factor * spread.mean
    colours = colormaps["magma_r" if panel.is_harm else "viridis"].with_extremes(bad=_UNKNOWN)
    scale = _colour_scale(panel, values[~np.isnan(values)])
    axes.imshow(values, cmap=colours, norm=scale, aspect="auto")
    axes.set_xticks(range(len(columns)), columns, rotation=35, ha="right", rotation_mode="anchor", fontsize=8)
    axes.set_yticks(range(len(lines)), lines, fontsize=8)
    axes.set_title(panel.title, fontsize=9)
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
    axes.set_xticks(np.arange(len(columns) + 1) - 0.5, minor=True)
    axes.set_yticks(np.arange(len(lines) + 1) - 0.5, minor=True)
    axes.grid(which="minor", color="white", linewidth=1.5)
    axes.tick_params(which="minor", length=0)
    for (line, column), row in table.items():
        x, y, spread = columns.index(column), lines.index(line), panel.value(row)
        text = panel.text(spread, "\n±") if spread is not None else "failed" if row.errors else "–"
        ink = _ink(colours, scale, values[y, x])
        axes.text(x, y, text, ha="center", va="center", fontsize=7.5, color=ink, linespacing=0.95)


def _colour_scale(panel: Measure, values: np.ndarray) -> Normalize:
    if panel.full is not None:
        return Normalize(0, max(panel.full, values.max()), clip=True)
    if (least := _linear_below(values)) is not None:
        return SymLogNorm(least, vmin=values.min(), vmax=values.max(), clip=True)
    return Normalize(min(0, values.min()), max(0, values.max()) or 1, clip=True)


def _linear_below(values: np.ndarray) -> float | None:
    """Returns the size above which a scale of these values is logarithmic, or None if a linear one shows them all."""
    sizes = np.abs(values[np.isfinite(values) & (values != 0)])
    return float(sizes.min()) if len(sizes) and sizes.max() > _LINEAR_RANGE * sizes.min() else None


def _ink(colours: Colormap, scale: Normalize, value: float) -> str:
    """Black or white, by the higher contrast with the background (WCAG 2)."""
    if np.isnan(value):
        return "black"
    channels = np.asarray(colours(scale(value))[:3])
    linear = np.where(channels <= 0.04045, channels / 12.92, ((channels + 0.055) / 1.055) ** 2.4)
    luminance = float(linear @ [0.2126, 0.7152, 0.0722])
    return "white" if 1.05 / (luminance + 0.05) > (luminance + 0.05) / 0.05 else "black"


def _curve(row: Row, course: _Course) -> np.ndarray:
    """Returns the course's points as rows, averaged over seeds at their common steps. A missing value is NaN."""
    found = [{point[0]: point for point in course.points(result)} for result in row.results.values()]
    steps = [step for step in found[0] if all(step in curve for curve in found)] if found else []
    return np.array([np.array([curve[step] for curve in found], float).mean(axis=0) for step in steps])


def _draw_curve(axes: Axes, curve: np.ndarray, colour: Colour) -> None:
    for values, (width, style) in zip(curve.T[1:], ((1.3, "-"), (0.9, "--")), strict=False):
        axes.plot(curve[:, 0], values, color=colour, linewidth=width, linestyle=style)


def _fit_axis(axes: Axes, course: _Course, rows: Sequence[Row]) -> None:
    values = np.concatenate([_curve(row, course).T[1:].ravel() for row in rows])
    if course.limits is not None:
        axes.set_ylim(course.limits)
    elif (least := _linear_below(values)) is not None:
        axes.set_yscale("symlog", linthresh=10 ** np.floor(np.log10(least)))
        axes.yaxis.get_major_locator().set_params(numticks=6)  # type: ignore[call-arg]
        axes.yaxis.set_major_formatter("{x:g}")  # The default is mathematical text, which `write` turns off.
        axes.autoscale(axis="y")


def _line_colours(count: int) -> Sequence[Colour]:
    if count <= len(_LINE_COLOURS):
        return _LINE_COLOURS[:count]
    return [colormaps["turbo"](at) for at in np.linspace(0.05, 0.95, count)]


def _legend(
    figure: Figure, experiment: Experiment, colours: Mapping[str, Colour], dashed: str | None, *, reference: bool
) -> None:
    handles = [Line2D([], [], color=colour, label=line or experiment.name) for line, colour in colours.items()]
    handles += [Line2D([], [], color="#999999", label="reference")] if reference else []
    if dashed is not None:
        handles += [
            Line2D([], [], color="#333333", linewidth=1.3, label="honest mean"),
            Line2D([], [], color="#333333", linewidth=0.9, linestyle="--", label=f"{dashed} honest node"),
        ]
    figure.legend(
        handles=handles, loc="outside right center", fontsize=8, frameon=False, title=shown(experiment.rows or "")
    )
