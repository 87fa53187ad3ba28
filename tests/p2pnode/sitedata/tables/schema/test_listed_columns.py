"""An option that lists columns can name one whose name has a comma."""

import json

import pytest

from p2pnode.config.data_schema import Column
from p2pnode.sitedata.tables.predictions import predict
from p2pnode.sitedata.tables.schema.listed_columns import whole_names
from tests.p2pnode.export.test_onnx_table import model_of

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("parts", "columns", "expected"),
    [
        (["age", "weight", "KG", "sex"], ["sex", "Weight, kg", "age"], ["age", "Weight, kg", "sex"]),
        (["pain", "day", "1"], ["pain,day", "pain,day,1"], ["pain,day,1"]),
        (["weight", "kg"], ["weight", "weight, kg"], ["weight, kg"]),
        (["a", "b"], ["a", "b", "a,b"], ["a", "b"]),
        (["age", "", "typo"], ["age", ""], ["age", "typo"]),
    ],
    ids=["among others", "the longest", "a part is a column", "all parts are columns", "empty and unknown"],
)
def test_parts_are_joined_only_if_they_are_no_list_of_columns(parts, columns, expected):
    assert whole_names(parts, columns) == expected


def test_schema_leaves_out_such_a_column_or_takes_it_for_categories(call, tmp_path):
    rows = "".join(f"{row % 17},{row % 3},{row % 7},{row % 2}\n" for row in range(60))
    (table := tmp_path / "site.csv").write_text(f'"weight, kg","ward, code",age,ill\n{rows}')
    options = "--target=ill", "--ignore=weight, kg", "--ignore=age,", "--categories=ward, code", "--json"
    (column,) = json.loads(call("schema", table, *options)[1])["columns"]
    assert (column["name"], column["categories"]) == ("ward, code", ["0", "1", "2"])


def test_predictions_keep_such_a_column(tmp_path):
    (table := tmp_path / "new.csv").write_text('"name, first",x\nAda,1\n')
    assert predict(model_of(Column(name="x")), table, ["name", "first"]).table["name, first"].to_pylist() == ["Ada"]
