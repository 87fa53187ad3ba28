"""The printed results of an experiment."""

import io
from dataclasses import replace

import pytest
from rich.console import Console

from p2pnode.testbed.experiments import tables
from p2pnode.testbed.experiments.grid import key_of
from p2pnode.testbed.experiments.results import Record
from p2pnode.testbed.experiments.summary import rows
from tests.trials import RULES, experiment, learned, without_metric


@pytest.fixture
def plan(tmp_path):
    return experiment(tmp_path, RULES + '[[also]]\nrecipe = "monna"\nattack = "alie"\n')


def printed(*things, width=80, terminal=False):
    console = Console(file=io.StringIO(), width=width, force_terminal=terminal)
    for thing in things:
        console.print(thing)
    return console.file.getvalue()


def records(plan, failed=()):
    return {
        key_of(trial): Record.of(trial, None, "ValueError: [no]\nTraceback")
        if trial.attack in failed
        else Record.of(trial, learned(trial), None)
        for trial in plan.trials
    }


def test_the_table_fits_a_narrow_terminal(plan):
    output = printed(tables.table(plan, rows(plan, records(plan))))
    assert max(map(len, output.splitlines())) <= 80
    for row in rows(plan, records(plan)):
        first = row.cell.choices["rule"] if row.cell.kind == "grid" else row.cell.label.split(",")[0]
        line = f"{100 * row.mean.mean:.1f} ± {100 * row.mean.std:.1f}"
        assert any(first in text and line in text for text in output.splitlines())
    assert "reference: recipe dsgd" in output
    assert "failed" not in output


def test_failures_are_reported(plan):
    found = rows(plan, records(plan, failed=[("sign-flip",)]))
    output = printed(tables.table(plan, found))
    assert sum("2 failed" in line and "–" in line for line in output.splitlines()) == 2
    assert tables.problems(found)[0] == "rule median, attack sign-flip, seed 1: ValueError: [no]"
    assert len(tables.problems(found)) == 4

    found = rows(plan, records(plan, failed=[(), ("alie",), ("sign-flip",)]))
    lines = tables.problems(found)
    assert len(lines) == 11
    assert lines[-1] == f"and {sum(len(row.errors) for row in found) - 10} more"


def test_a_single_cell_has_a_table(tmp_path):
    plan = experiment(tmp_path, 'name = "x"')
    (row,) = rows(plan, records(plan))
    assert ["1", f"{100 * row.mean.mean:.1f}"] in [words[:2] for words in lines(plan, learned)]


def lines(plan, outcome_of, width=200):
    """The words of each line of the table."""
    found = rows(plan, {key_of(trial): Record.of(trial, outcome_of(trial), None) for trial in plan.trials})
    return [line.split() for line in printed(tables.table(plan, found, width), width=width).splitlines()]


@pytest.mark.parametrize("width", [60, 80, 200])
def test_every_attacked_figure_is_whole_and_stands_beside_the_share_that_arrived(plan, width):
    found = lines(plan, learned, width)
    attacked = [words for words in found if words[:2] == ["trimmed-mean", "sign-flip"]]
    assert {words[-1] for words in attacked} == {"75.0"}
    assert sum(words.count("±") for words in attacked) == 5
    assert {words[-1] for words in found if words[:2] == ["median", "none"]} == {"–"}
    assert "…" not in str(found)


def test_task_without_a_metric_shows_its_small_loss(plan):
    found = lines(plan, without_metric)
    assert ["rule", "attack", "seeds", "loss", "diameter", "reached", "%"] in found
    assert ["median", "alie", "2", "0.00015", "±", "7.1e-05", "0.5", "±", "0", "75.0"] in found


def test_own_metric_keeps_its_name_and_its_unit(plan):
    found = lines(plan, lambda one: replace(learned(one), metric="rmse", mean=3e-4 if one.attack else 1e-4, worst=0.0))
    assert ["rule", "attack", "seeds", "rmse", "lowest", "gap"] in [words[:6] for words in found]
    assert ["median", "alie", "2", "0.0003", "±", "0", "0", "±", "0", "-0.0002"] in [words[:10] for words in found]
