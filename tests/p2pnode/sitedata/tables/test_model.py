"""What `coefficients` prints is enough to compute the predictions of `predict`."""

import json
import re

import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pnode.cli.console import answer
from p2pnode.sitedata.site import data_metadata
from tests.random_tables import random_cells, random_model, unrounded_predictions

pytestmark = pytest.mark.long


EMPTY = {"", "NA", "?"}
NO_VALUE = {"unknown", "-"}


def parsed(text):
    """The entries of --json, from the text for people."""
    terms, of = [], "y"
    for line in map(str.strip, text.splitlines()):
        if found := re.fullmatch(r"class (.*), against the first class", line):
            of = found[1]
        elif found := re.fullmatch(
            r"(intercept|(.*?)(?:, per unit|(?: = .*| missing), against .*?)) +([-+]\S+)( +\S+)?", line
        ):
            terms.append({"of": of, "term": found[1], "column": found[2], "value": float(found[3])})
            terms[-1] |= {"missing": [], "zero": []}
        elif found := re.fullmatch(r"In (.*), (.*) means (0|a missing value)\.", line):
            codes = ["" if code == "an empty cell" else code.strip("'") for code in found[2].split(" or ")]
            update(terms, found[1], {"zero" if found[3] == "0" else "missing": codes})
        elif found := re.fullmatch(r"(.*?)" + r" +(-?\d\S*)" * 3, line):
            update(terms, found[1], {"clip": (float(found[2]), float(found[3])), "fill": float(found[4])})
    return terms


def update(terms, column, values):
    for term in terms:
        if term["column"] == column:
            term.update(values)


def contribution(terms, cell):
    """Of one column's terms, for one outcome."""
    first = terms[0]
    if cell in first["zero"] or (cell in EMPTY and "" in first["zero"]):
        cell = "0"
    category = next((term for term in terms if f" = {cell}, against" in term["term"]), None)
    missing = cell in {*EMPTY, *NO_VALUE, *first["missing"]} and category is None
    total = sum(term["value"] for term in terms if " missing, " in term["term"]) if missing else 0
    if first.get("clip"):
        return total + first["value"] * (first["fill"] if missing else np.clip(float(cell), *first["clip"]))
    return category["value"] if category else total


def by_hand(terms, row):
    sums = []
    for of in dict.fromkeys(term["of"] for term in terms):
        intercept, *own = (term for term in terms if term["of"] == of)
        parts = [contribution([term for term in own if term["column"] == name], cell) for name, cell in row.items()]
        sums.append(intercept["value"] + sum(parts))
    return sums if terms[0]["of"] == "y" else np.exp([0, *sums]) / np.exp([0, *sums]).sum()


@pytest.mark.parametrize("seed", range(16))
def test_printed_coefficients_give_the_predictions_for_empty_coded_and_extreme_cells(seed, call, tmp_path, monkeypatch):
    monkeypatch.setattr(answer, "_width", 200)
    rng = np.random.default_rng(seed)
    model = random_model(rng)
    cells = random_cells(rng, model)
    for column in model.schema.columns:
        if column.categories:  # the terms name each category in one spelling
            cells[column.name] = rng.choice([*column.classes, *column.missing, ""], 40).tolist()
    ((weight, bias),) = model.layers
    save_file(
        {"0.weight": weight, "0.bias": bias}, file := tmp_path / "model", data_metadata(model.schema, model.scaler)
    )
    expected = unrounded_predictions(model, cells, tmp_path)
    expected = np.log(expected) if model.schema.loss else expected
    unit = 1 if model.schema.loss or model.schema.target.classes else model.scaler.scale[-1]
    rows = [dict(zip(cells, row, strict=True)) for row in zip(*cells.values(), strict=True)]
    for terms, error in (
        (json.loads(call("coefficients", file, "--json")[1])["coefficients"], 1e-6),
        (parsed(call("coefficients", file)[1]), 1e-3),
    ):
        np.testing.assert_allclose([by_hand(terms, row) for row in rows], expected, rtol=error / 100, atol=error * unit)
