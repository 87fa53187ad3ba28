import json
import subprocess
import sys

import numpy as np
import openpyxl
import pytest
from safetensors.numpy import save_file

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.site import data_metadata
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.predictions import calibrated, predict
from tests.raising import raises

SCHEMA = DataSchema(columns=(Column(name="x"),), target=Column(name="y", categories=("low", "=1+1")))
WEIGHTS = {"0.weight": np.array([[0], [1]], np.float32), "0.bias": np.zeros(2, np.float32)}
METADATA = data_metadata(SCHEMA, Scaler((10.0,), (2.0,)))


@pytest.fixture
def inputs(tmp_path):
    save_file(WEIGHTS, tmp_path / "model", METADATA)
    (tmp_path / "new.csv").write_text("who,x\n@a;=b,12\n007,8\n-5,9000\n")
    return tmp_path / "model", tmp_path / "new.csv"


@pytest.mark.long
def test_command_needs_no_torch_and_writes_no_formula(inputs):
    code = "import sys; sys.modules['torch'] = None; from p2pnode.__main__ import main; main()"
    done = subprocess.run(
        [sys.executable, "-c", code, "predict", *inputs, "--keep=who"], capture_output=True, text=True
    )
    assert done.stdout.splitlines() == [
        "row,who,predicted y,probability of low,probability of =1+1",
        "2,'@a;'=b,'=1+1,0.2689,0.7311",
        "3,007,low,0.7311,0.2689",
        "4,-5,'=1+1,0.0,1.0",
    ]
    assert "row 4, column 'x': '9000' is far from the training data" in done.stderr


@pytest.mark.parametrize(("name", "warns"), [("out.xls", True), ("out.json", True), ("out.tsv", False)])
def test_csv_under_the_name_of_another_format_gets_a_warning(call, inputs, tmp_path, name, warns):
    code, _, err = call("predict", *inputs, "--out", tmp_path / name)
    assert (code, "the file holds CSV" in err) == (0, warns)


def test_json_is_not_rounded(inputs, call):
    first, *_ = json.loads(call("predict", *inputs, "--json")[1])
    assert first["probability of low"] == pytest.approx(1 / (1 + np.e), rel=1e-12)


def test_text_stays_text_in_a_workbook(inputs, tmp_path):
    predict(TableModel.load(inputs[0]), inputs[1], ["who"]).save(tmp_path / "out.xlsx")
    sheet = openpyxl.load_workbook(tmp_path / "out.xlsx").active
    found = [(sheet[at].value, sheet[at].data_type) for at in ("C2", "B3", "D2")]
    assert found == [("=1+1", "s"), ("007", "s"), (0.2689, "n")]


@pytest.mark.parametrize(
    ("weights", "metadata", "code"),
    [
        (WEIGHTS, {}, "model.not-for-tables"),
        (WEIGHTS, {"data": '{"version": 99}'}, "file.newer-format"),
        (WEIGHTS | {"0.bias": np.zeros(1)}, METADATA, "model.invalid-weights"),
    ],
)
def test_other_models_are_refused(tmp_path, weights, metadata, code):
    save_file(weights, tmp_path / "model", metadata)
    with raises(code):
        TableModel.load(tmp_path / "model")


@pytest.mark.parametrize(("cells", "noted"), [("0.012\n0.008\n0.01", True), ("12\n8\n0.01", False)])
def test_column_in_a_larger_unit_is_noted(inputs, cells, noted):
    inputs[1].write_text(f"x\n{cells}\n")
    notes = predict(TableModel.load(inputs[0]), inputs[1], []).notes
    assert any("check its unit" in note for note in notes) == noted


@pytest.mark.parametrize("classes", [(), ("a", "b", "c")])
def test_coefficients_in_own_units_give_the_models_predictions(classes):
    columns = Column(name="x", indicator=True), Column(name="k", categories=("u", "v"), other=True, indicator=True)
    schema, rng = DataSchema(columns=columns, target=Column(name="y", categories=classes)), np.random.default_rng(0)
    outputs = len(classes) or 1
    scaler = Scaler((10.0, 300.0)[: 2 - bool(classes)], (2.0, 50.0)[: 2 - bool(classes)])
    model = TableModel(schema, scaler, [(rng.normal(size=(outputs, 6)), rng.normal(size=outputs))])
    terms = {one.term: one.value for one in model.coefficients() if one.of in ("y", "c")}
    found = model.predict(np.array([[13, 0], [7, 2], [np.nan, np.nan]]))
    by_hand = [
        13 * terms["x, per unit"],
        7 * terms["x, per unit"] + terms["k = (other), against u"],
        10 * terms["x, per unit"] + terms["x missing, against 10"] + terms["k missing, against u"],
    ]
    np.testing.assert_allclose(
        np.log(found[:, 2] / found[:, 0]) if classes else found[:, 0], np.add(by_hand, terms["intercept"])
    )


def test_calibration_makes_the_mean_risk_that_of_a_site(inputs):
    inputs[1].write_text("x,y\n" + "".join(f"{8 + i % 5},{'low' if i % 10 else '=1+1'}\n" for i in range(100)))
    model, note = calibrated(TableModel.load(inputs[0]), inputs[1])
    assert np.mean(predict(model, inputs[1]).table["probability of =1+1"]) == pytest.approx(0.1, abs=1e-3)
    assert "from 50.0% to 10.0%" in note
    inputs[1].write_text("x,y\n" + "1,low\n" * 9)
    with raises("predict.too-few-calibration-rows", match="0 rows"):
        calibrated(model, inputs[1])
