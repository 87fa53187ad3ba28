"""`predict` adds the support or the range to a table's predictions, and only if the model's set is whole."""

import csv
import io
import json
import shutil
import subprocess
import sys

import numpy as np
import openpyxl
import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.config.data_schema import TABLE_TASK, Column, DataSchema
from p2pnode.export.set_files import model_without, set_beside
from p2pnode.sitedata.site import data_metadata
from p2pnode.sitedata.statistics import Scaler
from tests.model_sets import network, write_set
from tests.p2pnode.export.test_prediction import assert_same, plain_support
from tests.quotations import assert_quoted
from tests.raising import raises

pytestmark = pytest.mark.long


MAIN = network(TABLE_TASK)
COLUMNS = (Column(name="u"), Column(name="v"))
CLASSES = DataSchema(columns=COLUMNS, target=Column(name="y", categories=("no", "yes", "maybe")))
NUMBERS = {
    "predicted y": DataSchema(columns=COLUMNS, target=Column(name="y")),
    "predicted y per unit of t": DataSchema(
        columns=COLUMNS, target=Column(name="y"), loss="poisson", exposure=Column(name="t")
    ),
    "hazard ratio of y": DataSchema(
        columns=COLUMNS,
        target=Column(name="y", categories=("0", "1"), events=("1",)),
        loss="cox",
        time=Column(name="t"),
    ),
}


class Case:
    """A seeded set of linear models with different scalers, and a table. `linear` has each model's raw outputs."""

    def __init__(self, folder, schema, seed=0):
        random, size = np.random.default_rng(seed), len(schema.quantities)
        torch.manual_seed(seed)
        self.model, self.table = folder / "m.safetensors", folder / "new.csv"
        self.scalers = {name: random.uniform(1, 2, (2, size)) for name in ("", *"abcd")}
        self.layers = write_set(
            self.model,
            MAIN,
            lambda: nn.Sequential(nn.Linear(2, len(schema.target.classes) or 1)),
            lambda name: data_metadata(schema, Scaler(*map(tuple, self.scalers[name].tolist()))),
        )
        self.rows = random.uniform(-2, 5, (30, 2)).round(2)
        self.table.write_text("u,v,t,support\n" + "".join(f"{u},{v},2,0\n" for u, v in self.rows))

    def linear(self, name, rows):
        (centre, scale), (layer,) = self.scalers[name][:, :2], self.layers[name]
        return ((rows - centre) / scale) @ layer.weight.detach().numpy().T + layer.bias.detach().numpy()

    def probabilities(self):
        odds = {name: np.exp(self.linear(name, self.rows)) for name in self.layers}
        return {name: one / one.sum(1, keepdims=True) for name, one in odds.items()}


@pytest.mark.parametrize("seed", range(5))
def test_command_and_call_give_the_support_of_a_plain_loop(call, tmp_path, seed):
    case = Case(tmp_path, CLASSES, seed)
    _, out, err = call("predict", case.model, case.table, "--json")
    shown = [(row["predicted y"], row["support"], row["alarm"], row["rests on"]) for row in json.loads(out)]
    assert shown == [
        (CLASSES.target.classes[answer], pytest.approx(support, abs=1e-5), alarm, site or None)
        for answer, support, alarm, site in plain_support(case.probabilities())
    ]
    assert "accuses nobody" in err
    assert_same(found := p2pnode.predict(case.model, case.table), case.probabilities())
    assert found.classes == ("no", "yes", "maybe")


@pytest.mark.parametrize("column", NUMBERS)
def test_number_gets_the_range_of_the_models_without_a_site(call, tmp_path, column):
    case, expected = Case(tmp_path, schema := NUMBERS[column]), []
    for name in "abcd":
        linear, (centre, scale) = case.linear(name, case.rows)[:, 0], case.scalers[name]
        if schema.loss == "cox":  # All hazard ratios compare with the main model's reference patient.
            expected.append(np.exp(linear - case.linear(name, case.scalers[""][0, :2])))
        elif schema.loss == "poisson":
            expected.append(np.exp(linear) * centre[-1] / centre[-2])
        else:
            expected.append(linear * scale[-1] + centre[-1])
    rows, found = (
        json.loads(call("predict", case.model, case.table, "--json")[1]),
        p2pnode.predict(case.model, case.table),
    )
    for end, values in (("lowest", np.min(expected, 0)), ("highest", np.max(expected, 0))):
        assert (
            [row[f"{end} {column}"] for row in rows]
            == getattr(found, end).tolist()
            == pytest.approx(values, abs=1e-5, rel=1e-5)
        )
        if schema.loss == "poisson":
            assert [row[f"{end} predicted y"] for row in rows] == pytest.approx(2 * values, rel=1e-5)
    assert "support" not in rows[0]


def test_incomplete_set_gives_the_plain_predictions_and_a_warning(call, tmp_path):
    case = Case(tmp_path, CLASSES)
    whole = list(csv.reader(io.StringIO(call("predict", case.model, case.table)[1])))
    assert whole[0][-3:] == ["support", "alarm", "rests on"]
    of_the_table = r"(?m)age,|(?<=predicted )\w+|(?<=probability of ).*(?=,support)|^\d.*"
    assert_quoted("docs/protect/leave-one-out.md", "rests on", ",".join(whole[0]), of_the_table)
    for remove in (model_without(case.model, "d").unlink, lambda: shutil.rmtree(set_beside(case.model))):
        remove()
        code, out, err = call("predict", case.model, case.table)
        assert (code, "are not checked" in err, "'d'" in err) == (0, True, True)
        assert list(csv.reader(io.StringIO(out))) == [row[:-3] for row in whole]
        with raises("set.incomplete"):
            p2pnode.predict(case.model, case.table)


def test_command_refuses_a_false_set_and_overwrites_neither_a_column_nor_a_model(call, tmp_path):
    case = Case(tmp_path, CLASSES)

    def error(*more):
        return json.loads(call("predict", case.model, case.table, "--json", *more)[1])["error"]

    assert error("--keep", "support") == "predict.column-name-taken"
    assert error("--out", model_without(case.model, "a")) == "file.output-is-input"
    shutil.copy(model_without(case.model, "a"), model_without(case.model, "b"))
    assert error() == "set.wrong-model"


def test_commands_warn_of_a_model_without_a_site(call, tmp_path):
    case = Case(tmp_path, CLASSES)
    file = model_without(case.model, "c")
    for words in (("predict", file, case.table, "--out", tmp_path / "p.csv"), ("coefficients", file)):
        _, out, err = call(*words, "--json")
        assert (json.loads(out)["left_out"], "not the network's model" in err) == ("c", True)


def test_call_warns_of_doubtful_cells_and_takes_only_a_file(tmp_path):
    case = Case(tmp_path, CLASSES)
    case.table.write_text("u,v\n1,9000\n")
    with pytest.warns(UserWarning, match="far from the training data"):
        p2pnode.predict(case.model, case.table)
    with raises("predict.needs-table"):
        p2pnode.predict(case.model, case.rows)


def test_each_model_is_calibrated_by_itself(call, tmp_path):
    case = Case(tmp_path, NUMBERS["predicted y"])
    (own := tmp_path / "own.csv").write_text("u,v,y\n" + "3,4,100\n" * 5)
    first, *_ = json.loads(call("predict", case.model, own, "--calibrate", own, "--json")[1])
    assert [first[f"{end}predicted y"] for end in ("", "lowest ", "highest ")] == pytest.approx([100] * 3)


def test_workbook_has_true_and_false_and_the_command_needs_no_torch(tmp_path):
    case = Case(tmp_path, CLASSES)
    code = "import sys; sys.modules['torch'] = None; from p2pnode.__main__ import main; main()"
    words = "predict", case.model, case.table, "--out", tmp_path / "p.xlsx"
    subprocess.run([sys.executable, "-c", code, *words], check=True, capture_output=True)
    _, *rows = openpyxl.load_workbook(tmp_path / "p.xlsx").active.values
    assert [(row[-2] is True, row[-1] or "") for row in rows] == [
        one[2:] for one in plain_support(case.probabilities())
    ]
