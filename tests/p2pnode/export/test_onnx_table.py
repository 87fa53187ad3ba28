"""onnxruntime gives the predictions of `predict`, or NaN."""

import json

import numpy as np
import onnx
import pytest

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.export.onnx_file import write_checked
from p2pnode.export.onnx_table import convert_table
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.predictions import predict
from tests.onnx_runs import run
from tests.raising import raises
from tests.random_tables import pick, random_cells, random_model, unrounded_predictions

pytestmark = pytest.mark.long


def outputs_of(model, cells, folder):
    """Feeds the written file as its metadata say."""
    write_checked(path := folder / "model.onnx", convert_table(model), {})
    onnx.checker.check_model(loaded := onnx.load(path), full_check=True)
    feed = {}
    for one in json.loads({entry.key: entry.value for entry in loaded.metadata_props}["inputs"]):
        texts = cells[one["name"]]
        numbers = [one["texts"].get(text.lower(), text) for text in texts]
        feed[one["name"]] = np.array(texts, object) if one["type"] == "string" else np.array(numbers, float)
    return list(run(path.read_bytes(), [feed])[0].values())


def model_of(column):
    schema = DataSchema(columns=(column,), target=Column(name="y", categories=("no", "yes")))
    layers = [(np.random.default_rng(0).normal(size=(2, column.width)), np.zeros(2))]
    return TableModel(schema, Scaler((5.0,), (2.0,)) if schema.quantities else Scaler((), ()), layers)


def test_number_that_means_zero_does_so_in_every_spelling(tmp_path):
    model, cells = model_of(Column(name="x", zero=("888",))), {"x": ["0", "888", "888.0", "8.88e2"]}
    expected = unrounded_predictions(model, cells, tmp_path)
    assert (expected == expected[0]).all()
    np.testing.assert_allclose(outputs_of(model, cells, tmp_path)[0], expected)


@pytest.mark.parametrize("seed", range(24))
def test_graph_agrees_with_predict_on_empty_coded_and_extreme_cells(seed, tmp_path):
    rng = np.random.default_rng(seed)
    model = random_model(rng, pick(rng, (), (5, 4)))
    cells = random_cells(rng, model)
    expected, (numbers, *labels) = unrounded_predictions(model, cells, tmp_path), outputs_of(model, cells, tmp_path)
    np.testing.assert_allclose(numbers.reshape(expected.shape), expected, rtol=1e-12, atol=1e-12, equal_nan=False)
    classes = model.schema.target.classes
    assert [each.tolist() for each in labels] == ([[classes[i] for i in expected.argmax(1)]] if classes else [])


@pytest.mark.parametrize(
    ("column", "cells"),
    [
        (Column(name="x", categories=("1", "2")), ["2.0", "3", "one"]),
        (Column(name="x"), ["4", "inf", "-2e30"]),
    ],
)
def test_only_the_rows_that_predict_refuses_get_nan(column, cells, tmp_path):
    probabilities, labels = outputs_of(model_of(column), {"x": cells}, tmp_path)
    assert np.isnan(probabilities).tolist() == [[False, False], [True, True], [True, True]]
    assert [bool(label) for label in labels] == [True, False, False]


def test_other_spelling_of_a_listed_text_never_counts_as_other(tmp_path):
    listed = ("male", "Straße", "é b", "1", "0", "-2", "1.5", "it's", "µg")
    model = model_of(Column(name="x", categories=listed, aliases={"m": "male"}, missing=("9",), other=True))
    unusual = [
        "mALe",
        " male ",
        "male.",
        "ｍale",
        "ma\u200ble",
        "strasse.",
        "sTRAẞE",
        "e\u0301 b",
        "é  b",
        "+1",
        "1,00",
    ]
    unusual += ["-0", "−2", "1,5", "it’s", "μG", "9.00", "nA", " ", "male\n", "\tM"]
    plain = ["female", "males", "Zürich", "東京", "-1", "11", "(other)", "MALE", "1.0"]
    cells = {"x": unusual + plain}
    expected, (found, _) = unrounded_predictions(model, cells, tmp_path), outputs_of(model, cells, tmp_path)
    answered = ~np.isnan(found[:, 0])
    np.testing.assert_allclose(found[answered], expected[answered])
    assert answered[len(unusual) :].all()


@pytest.mark.parametrize(
    ("cells", "refused"), [(["F", "M"] * 10, True), (["F", "M"] * 9, False), (["F", "M"] * 10 + ["male"], False)]
)
def test_batch_that_spells_all_categories_differently_is_refused_as_by_predict(cells, refused, tmp_path):
    model = model_of(Column(name="x", categories=("female", "male"), other=True))
    assert np.isnan(outputs_of(model, {"x": cells}, tmp_path)[0]).all(1).tolist() == [refused] * len(cells)
    (table := tmp_path / "new.csv").write_text("\n".join(["x", *cells]))
    if refused:
        with raises("table.no-known-category"):
            predict(model, table)
    else:
        assert len(predict(model, table).table) == len(cells)


def test_graph_that_differs_from_its_model_is_not_written(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pnode.export.onnx_table.SCALED_MAX", 100.0)
    with raises("export.onnx-outputs-differ", match="'probabilities'"):
        write_checked(tmp_path / "model.onnx", convert_table(model_of(Column(name="x"))), {})
    assert not list(tmp_path.iterdir())
