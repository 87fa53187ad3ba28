"""The terminal's answer to "was it worth joining?" says what its figures mean."""

from dataclasses import asdict, replace

import numpy as np
import pytest
from rich.console import Console

from p2pnode.cli.inspect.comparison import change_interval, joining
from p2pnode.cli.rendering.testnet import calibration_lines
from p2pnode.sitedata.evaluation.comparison import Scores, compare_scores
from p2pnode.sitedata.evaluation.measures import calibration


def softmax(logits):
    return np.exp(logits) / np.exp(logits).sum(1, keepdims=True)


def printed(alone, joined, truth, table="t.csv", width=200):
    classes = tuple("abc"[: joined.shape[1]])
    found = compare_scores(*(Scores.of_outputs(softmax(one), truth, None) for one in (alone, joined)))
    found = replace(found, calibration=calibration(softmax(joined), truth, classes))
    site = {"name": "node0", "table": table, "comparison": asdict(found), "pooled": None}
    console = Console(width=width)
    with console.capture() as capture:
        console.print(joining({"sites": [site], "all": None, "measure": "accuracy"}, width))
    return "\n".join([capture.get(), *calibration_lines([{"name": "node0", **site["comparison"]}], [site])])


def rows(classes):
    truth = np.arange(300) % classes
    return truth.astype(float), 4.0 * np.eye(classes)[truth], np.random.default_rng(0).normal(0, 1, (300, classes))


def test_answer_names_the_brier_score_if_the_auc_did_not_decide():
    truth, sure, noise = rows(2)
    assert "no, by Brier" in printed(sure, sure / 4, truth)
    assert "yes, by Brier" in printed(sure / 4, sure, truth)
    assert "no, it hurt" in printed(sure, sure / 4 + noise, truth)


@pytest.mark.parametrize(("classes", "shift", "advised"), [(2, [0, 3], True), (3, [0, 0, 0], False)])
def test_calibrate_is_advised_only_for_a_bias_that_it_mends(classes, shift, advised):
    truth, sure, _ = rows(classes)
    text = printed(sure, sure / 4 + shift, truth)
    assert (text.count(" for t.csv"), text.count("Remedy"), "--calibrate" in text) == (1, 1, advised)


@pytest.mark.parametrize(("width", "first_cell"), [(80, "node0"), (120, "the-table-of-a-university-hospital.csv")])
def test_no_name_is_broken(width, first_cell):
    truth, sure, _ = rows(2)
    lines = printed(sure, sure, truth, "the-table-of-a-university-hospital.csv", width).splitlines()
    assert lines[3].split()[:2] == [first_cell, "300"]
    assert ("node0 has the-table-of-a-university-hospital.csv" in lines) == (first_cell == "node0")


def test_answer_names_the_brier_score_if_rows_of_one_class_show_a_better_accuracy():
    alone = np.where(np.arange(200)[:, None] < 30, [0, 0.2], [5, 0])
    assert "+10% to +20% no, by Brier" in printed(alone, np.tile([0.2, 0], (200, 1)), np.zeros(200))


def test_tiny_interval_is_not_shown_as_zero():
    assert change_interval("AUC", (-0.0002, 0.0004)) == "-0.00020 to +0.00040"
    assert change_interval("accuracy", (0.001, 0.004)) == "+0.10% to +0.40%"
    assert change_interval("accuracy", (-0.02, 0.05)) == "-2% to +5%"
