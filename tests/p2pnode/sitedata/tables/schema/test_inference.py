import pandas as pd
import pytest

from p2pnode.config.data_schema import Column
from p2pnode.sitedata.schema_file import load_schema, schema_text
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from tests.raising import raises

pytestmark = pytest.mark.long


ROWS = range(30)


@pytest.fixture
def infer(tmp_path):
    def run(*tables, target="y", **hints):
        paths = [tmp_path / f"{i}.csv" for i in range(len(tables))]
        for path, columns in zip(paths, tables, strict=True):
            pd.DataFrame({"x": ROWS, "y": [0, 1, 2] * 10, **columns}).to_csv(path, index=False)
        schema, notes = infer_schema(paths, Hints(target, **hints))
        return schema, "\n".join(notes)

    return run


def test_names_identifiers_and_dates_stay_out_of_the_schema(infer):
    private = {"PatientID": ROWS, "name": [f"person {i}" for i in ROWS], "seen": ["2024-01-02", "2024-01-03"] * 15}
    schema, notes = infer(private)
    assert schema.columns == (Column(name="x"),)
    assert all(f"left out {name!r}" in notes for name in private)


def test_typing_errors_and_units_make_no_categories_of_numbers(infer):
    schema, _ = infer({"a": ["l2", *ROWS[1:]], "b": [f"{i} kg" for i in ROWS], "c": ["1st", "2nd"] * 15})
    assert [column.categories for column in schema.columns] == [(), (), (), ("1st", "2nd")]


def test_categories_of_all_sites_are_joined_and_doubtful_ones_named(infer):
    schema, notes = infer({"sex": ["male", "female"] * 14 + ["MALE", "mael"]}, {"Sex": ["m", "f"] * 15})
    assert schema.columns[1].classes == ("f", "female", "m", "male", "(other)")
    assert "has 'f', 'm'. If they mean the same" in notes
    assert "as one category '(other)': 'mael'" in notes


@pytest.mark.parametrize(("target", "classes"), [("Y", ("0", "1", "2")), ("y > 0", ("up to 0", "above 0")), ("x", ())])
def test_target_has_classes_or_is_a_number(infer, target, classes):
    assert infer({}, target=target)[0].target.classes == classes


def test_column_that_one_site_lacks_is_refused_unless_ignored(infer):
    with raises("schema.column-not-in-all-tables", match="0.csv: .*'z'.*1.csv"):
        infer({}, {"z": ROWS})
    assert len(infer({}, {"z": ROWS}, ignore=["z"])[0].columns) == 1


def test_schema_survives_its_file(infer, tmp_path):
    odd = Column(name='a "b": \\', categories=("é", "[x]"), aliases={"e: 1": "é"}, missing=("0",))
    schema = infer({}, target="y>1")[0].model_copy(update={"columns": (odd,)})
    (tmp_path / "s.toml").write_text(schema_text(schema))
    assert load_schema(tmp_path / "s.toml") == schema


def test_class_named_like_the_target_does_not_displace_a_header_with_an_index(tmp_path):
    pd.DataFrame({"words": range(100, 130), "spam": ["ham", "spam"] * 15}).to_csv(path := tmp_path / "a.csv")
    assert infer_schema([path], Hints("spam"))[0].columns == (Column(name="words"),)
