"""Plots show every number and label of the table legibly."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib.colors import to_rgb

from p2pnode.testbed.experiments import plot
from p2pnode.testbed.experiments.grid import key_of
from p2pnode.testbed.experiments.results import Record
from p2pnode.testbed.experiments.summary import rows
from tests.trials import RULES, experiment, learned, without_metric

pytestmark = pytest.mark.long


PNG = b"\x89PNG\r\n\x1a\n"


def summarized(plan, failed=None, **changes):
    records = {}
    for trial in plan.trials:
        outcome = None if trial.attack == failed else replace(learned(trial), **changes)
        records[key_of(trial)] = Record.of(trial, outcome, None if outcome else "no")
    return rows(plan, records)


@pytest.fixture
def plan(tmp_path):
    return experiment(tmp_path, RULES)


def texts(axes):
    """(column, row) → text."""
    return {(round(text.get_position()[0]), round(text.get_position()[1])): text.get_text() for text in axes.texts}


def labels(axis):
    return [label.get_text() for label in axis]


def test_heat_map_shows_the_number_of_each_cell(plan):
    table = summarized(plan)
    figure = plot.heat_map(plan, table)
    assert figure.get_suptitle() == f"rules\n{plan.setting}"
    panels = figure.axes
    assert [axes.get_title() for axes in panels] == [
        "mean accuracy, %",
        "worst honest accuracy, %",
        "points below the reference",
        "test loss",
        "honest diameter",
        "aggregations reached, %",
    ]
    columns, lines = labels(panels[0].get_xticklabels()), labels(panels[0].get_yticklabels())
    assert columns == ["none", "alie", "sign-flip"]
    assert lines == ["median", "trimmed-mean"]
    for axes, value, factor in zip(panels[:3], ("mean", "worst", "gap"), (100, 100, 1), strict=True):
        shown = texts(axes)
        for row in (row for row in table if row.cell.kind == "grid"):
            at = columns.index(row.cell.choices["attack"]), lines.index(row.cell.choices["rule"])
            spread = getattr(row, value)
            assert shown[at] == f"{factor * spread.mean:z.1f}\n±{factor * spread.std:.1f}"
            assert axes.images[0].get_array()[at[1], at[0]] == pytest.approx(factor * spread.mean)


def test_failed_cells_are_marked(plan):
    panel = plot.heat_map(plan, summarized(plan, failed=("alie",))).axes[0]
    assert [texts(panel)[1, row] for row in (0, 1)] == ["failed", "failed"]
    assert np.ma.is_masked(panel.images[0].get_array()) or np.isnan(panel.images[0].get_array()[0, 1])


def test_without_a_reference_there_is_no_panel_of_the_gap(tmp_path):
    plan = experiment(tmp_path, RULES.partition("[reference]")[0])
    assert len(plot.heat_map(plan, summarized(plan)).axes) == 5


def test_further_varying_keys_join_the_row_labels(tmp_path):
    plan = experiment(tmp_path, RULES.replace("[grid]", "[plot]\ncolumns = 'attack'\n[grid]\nlr = [0.1, 0.5]\nf = [2]"))
    assert labels(plot.heat_map(plan, summarized(plan)).axes[0].get_yticklabels()) == [
        "0.1, rule median",
        "0.1, rule trimmed-mean",
        "0.5, rule median",
        "0.5, rule trimmed-mean",
    ]


@pytest.mark.parametrize("accuracy", [0.0, 0.1, 0.3, 0.5, 0.55, 0.6, 0.8, 1.0])
def test_numbers_contrast_with_their_background(plan, accuracy):
    """WCAG 2 requires a contrast of 4.5."""
    for axes in plot.heat_map(plan, summarized(plan, mean=accuracy, worst=accuracy)).axes[:-1]:
        image = axes.images[0]
        background = image.cmap(image.norm(image.get_array()[0, 0]))[:3]
        lighter, darker = sorted((luminance(to_rgb(axes.texts[0].get_color())), luminance(background)), reverse=True)
        assert (lighter + 0.05) / (darker + 0.05) >= 4.5


def luminance(colour):
    channels = [c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in colour]
    return 0.2126 * channels[0] + 0.7152 * channels[1] + 0.0722 * channels[2]


def test_curves_have_a_panel_per_column_and_a_colour_per_row(plan):
    table = summarized(plan)
    figure = plot.curves(plan, table)
    panels = [axes for axes in figure.axes if axes.get_visible()]
    assert [axes.get_title() for axes in panels] == ["none", "alie", "sign-flip"]
    for axes in panels:
        solid = [line for line in axes.lines if line.get_linestyle() == "-"]
        dashed = [line for line in axes.lines if line.get_linestyle() == "--"]
        assert len(solid) == len(dashed) == 3  # median, trimmed mean and the reference
        assert len({line.get_color() for line in solid}) == 3
        for mean, worst in zip(solid, dashed, strict=True):
            assert mean.get_color() == worst.get_color()
            assert (worst.get_ydata() <= mean.get_ydata()).all()
            assert list(mean.get_xdata()) == [0, 10, 20]
    first = [line for line in panels[0].lines if line.get_linestyle() == "-"][1]
    assert first.get_ydata()[-1] == pytest.approx(table[0].mean.mean), "the mean over seeds"
    assert [text.get_text() for text in figure.legends[0].get_texts()] == [
        "median",
        "trimmed-mean",
        "reference",
        "honest mean",
        "worst honest node",
    ]


def test_every_row_has_its_own_colour(tmp_path):
    plan = experiment(tmp_path, f'name = "x"\n[grid]\nlr = {[step / 10 for step in range(1, 13)]}')
    colours = {line.get_color() for line in plot.curves(plan, summarized(plan)).axes[0].lines}
    assert len(colours) == 12


def test_only_plots_with_data_are_written(plan, tmp_path):
    paths = plot.write(plan, summarized(plan), tmp_path)
    assert [path.name for path in paths] == ["heatmap.png", "curves.png"]
    for path in paths:
        content = path.read_bytes()
        assert content.startswith(PNG)
        assert len(content) > 10_000
        width, height = (int.from_bytes(content[at : at + 4]) for at in (16, 20))
        assert 1000 < width < 4000
        assert 300 < height < 2000
    assert plot.write(plan, summarized(plan, curve=[]), tmp_path) == paths[:1]
    assert plot.write(plan, rows(plan, {}), tmp_path) == []


@pytest.mark.parametrize("text", ['name = "x"', 'name = "x"\n[grid]\nnodes = [5, 7]\nseed = [1, 2]'])
def test_fewer_than_two_varying_keys_can_be_plotted(tmp_path, text):
    plan = experiment(tmp_path, text)
    assert len(plot.write(plan, summarized(plan), tmp_path)) == 2


def test_task_without_a_metric_has_plots_that_show_a_small_loss(plan):
    table = rows(plan, {key_of(trial): Record.of(trial, without_metric(trial), None) for trial in plan.trials})
    panel = plot.heat_map(plan, table).axes[0]
    assert (panel.get_title(), texts(panel)[0, 0]) == ("test loss", "0.00015\n±7.1e-05")
    loss, diameter = plot.curves(plan, table).axes[::3]
    assert (loss.get_ylabel(), loss.get_yscale(), diameter.get_ylabel()) == ("test loss", "symlog", "honest diameter")
    assert loss.get_ylim()[0] > 0
    assert "0.01" in labels(loss.get_yticklabels())
    assert list(loss.lines[-1].get_ydata()) == pytest.approx([1, 1e-2, 1.5e-4])


def test_own_metric_is_not_cut_to_the_range_of_an_accuracy(plan):
    axes = plot.curves(plan, summarized(plan, metric="rmse", curve=[(1, 7.0, 6.0), (2, 5.0, 4.0)])).axes[0]
    assert (axes.get_ylabel(), axes.get_ylim()[1] > 7) == ("test rmse", True)
