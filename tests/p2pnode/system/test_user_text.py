"""A user's text stays text in terminals and plots."""

import pytest
from matplotlib.figure import Figure
from rich.table import Table

from p2pnode.cli.console import answer
from p2pnode.testbed.experiments import plot

pytestmark = pytest.mark.long


def test_console_obeys_no_markup_emoji_name_or_control_code(capsys):
    text = "run[old]:smile:[/]ü\x1b[2J\u202e"
    table = Table("a heading that is wider than the text below")
    table.add_row(text)
    answer.print(text, table)
    assert capsys.readouterr().out.count(r"run[old]:smile:[/]ü\x1b[2J\u202e") == 2


def test_dollars_in_a_plot_are_no_formula(tmp_path, monkeypatch):
    def labelled(*_):
        figure = Figure((1, 1))
        figure.subplots().set_xticks([0], ["cost_$5_$10"])
        return figure

    monkeypatch.setattr(plot, "heat_map", labelled)
    monkeypatch.setattr(plot, "curves", lambda *_: None)
    assert plot.write(None, [], tmp_path) == list(tmp_path.glob("*.png")) != []
