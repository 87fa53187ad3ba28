"""A testnet prints each kind of note once, and drops only the forecasts that its results refute."""

import pytest

from p2pnode.cli.study.testnet_notes import Notes
from p2pnode.config.class_shares import SKEWED_LABELS
from p2pnode.findings import Finding


def joining(pooled=0.935, *, biased=False):
    measures = {"AUC": {"joined": 0.93, "pooled": pooled}}
    return {"joining": {"all": {"measures": measures, "calibration": {"biased": biased}}}}


@pytest.mark.parametrize(
    ("results", "byzantine", "sizes", "labels"),
    [
        (joining(), 1, False, False),
        (joining(), 0, False, True),  # no attacker has tried
        (joining(0.96), 1, True, True),
        (joining(None), 1, True, True),  # the pooled model has diverged
        (joining(biased=True), 1, True, True),
        ({}, 1, True, True),  # --no-compare
    ],
)
def test_forecast_is_printed_unless_the_run_refutes_it(capsys, results, byzantine, sizes, labels):
    notes = Notes()
    notes.tell(Finding("default.unweighted", "note", "unequal sizes"))
    notes.tell(Finding("default.weighted", "note", "a default"))
    assert capsys.readouterr().err == "note a default [default.weighted]\n"
    notes.print_after({"byzantine": byzantine, "data_notes": {"a": [SKEWED_LABELS]}, **results})
    printed = capsys.readouterr().err
    assert ("unequal sizes" in printed, SKEWED_LABELS in printed) == (sizes, labels)


def test_notes_that_differ_only_in_figures_are_one(capsys):
    of_nodes = {"a": ["91% of 'x1'"], "b": ["7.5% of 'x1'"], "c": ["91% of 'x2'"]}
    Notes().print_after({"byzantine": 0, "data_notes": of_nodes})
    assert capsys.readouterr().err.splitlines() == ["note a: 91% of 'x1'. Likewise b", "note c: 91% of 'x2'"]
