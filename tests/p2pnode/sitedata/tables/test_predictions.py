import subprocess
import sys

import numpy as np
import openpyxl
import pytest
from safetensors.numpy import save_file

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.errors import ConfigError
from p2pnode.sitedata.site import data_metadata
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.predictions import predict

SCHEMA = DataSchema(columns=(Column(name="x"),), target=Column(name="y", categories=("low", "=1+1")))
WEIGHTS = {"0.weight": np.array([[0], [1]], np.float32), "0.bias": np.zeros(2, np.float32)}
METADATA = data_metadata(SCHEMA, Scaler((10.0,), (2.0,)))


@pytest.fixture
def inputs(tmp_path):
    save_file(WEIGHTS, tmp_path / "model", METADATA)
    (tmp_path / "new.csv").write_text("who,x\n@a;=b,12\n007,8\n-5,9000\n")
    return tmp_path / "model", tmp_path / "new.csv"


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


def test_text_stays_text_in_a_workbook(inputs, tmp_path):
    predict(TableModel.load(inputs[0]), inputs[1], ["who"]).save(tmp_path / "out.xlsx")
    sheet = openpyxl.load_workbook(tmp_path / "out.xlsx").active
    found = [(sheet[at].value, sheet[at].data_type) for at in ("C2", "B3", "D2")]
    assert found == [("=1+1", "s"), ("007", "s"), (0.2689, "n")]


@pytest.mark.parametrize(
    ("weights", "metadata", "message"),
    [
        (WEIGHTS, {}, "not trained by --table"),
        (WEIGHTS, {"data": '{"version": 2}'}, "later release"),
        (WEIGHTS | {"0.bias": np.zeros(1)}, METADATA, "do not fit"),
    ],
)
def test_other_models_are_refused(tmp_path, weights, metadata, message):
    save_file(weights, tmp_path / "model", metadata)
    with pytest.raises(ConfigError, match=message):
        TableModel.load(tmp_path / "model")


@pytest.mark.parametrize(("cells", "noted"), [("0.012\n0.008\n0.01", True), ("12\n8\n0.01", False)])
def test_column_in_a_larger_unit_is_noted(inputs, cells, noted):
    inputs[1].write_text(f"x\n{cells}\n")
    notes = predict(TableModel.load(inputs[0]), inputs[1], []).notes
    assert any("check its unit" in note for note in notes) == noted
