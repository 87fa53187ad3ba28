import numpy as np
import openpyxl
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.reading import files, text_files
from p2pnode.sitedata.tables.rows import features, load_table, matrix, open_table
from tests.raising import raises

pytestmark = pytest.mark.long


SCHEMA = DataSchema(
    columns=(
        Column(name="dose", missing=("-999",)),
        Column(name="body_mass"),
        Column(name="city", categories=("Bern", "Zürich"), aliases={"ZH": "Zürich"}),
    ),
    target=Column(name="ill", categories=("0", "1")),
    header=("dose", "body_mass", "city", "ill"),
)
HEADER = "dose,body_mass,city,ill\n"
CLEAN = HEADER + "1.5,3750,Bern,0\n,4100,Zürich,1\n-0.25,980,,1\n"
GERMAN = CLEAN.replace(",", ";").replace(".", ",")
RIGHT = [[1.5, 3750, 0, 0], [np.nan, 4100, 1, 1], [-0.25, 980, np.nan, 1]]


def read(path, content=None, decimal=None):
    if content is not None:
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    return matrix(open_table(path, SCHEMA, decimal), (*SCHEMA.columns, SCHEMA.target))


SAVED = {
    "clean": CLEAN,
    "semicolons and decimal commas": GERMAN,
    "points between thousands": GERMAN.replace("3750", "3.750"),
    "commas between thousands": CLEAN.replace("3750", '"3,750"'),
    "tabs in UTF-16": CLEAN.replace(",", "\t").encode("utf-16"),
    "byte order mark": CLEAN.replace("\n", "\r\n").encode("utf-8-sig"),
    "Windows": GERMAN.encode("cp1252"),
    "title": "sep=;\nWho is ill, by dose\n;;;\n" + GERMAN,
    "remarks": CLEAN + "\n,,,\nSource: our clinic\nChecked in May,,,\n",
    "header again": CLEAN.replace("-0.25", HEADER + "-0.25"),
    "no header": CLEAN.removeprefix(HEADER),
    "letter case and spaces": CLEAN.upper().replace("_", " ").replace(",", " , "),
    "marks of missing values": CLEAN.replace("\n,", "\n?,").replace(",,", ",NA,"),
    "own marks and spellings": CLEAN.replace("\n,", "\n-999.0,").replace("Zürich", "zh").replace("Bern,0", "Bern.,0.0"),
    "delimiters at the ends": HEADER + CLEAN.removeprefix(HEADER).replace("\n", ",\n"),
    "other order": "".join(",".join(["x", *line.split(",")[::-1]]) + "\n" for line in CLEAN.splitlines()),
}


@pytest.mark.parametrize("form", SAVED)
def test_saved_forms_give_the_clean_values(tmp_path, form):
    np.testing.assert_array_equal(read(tmp_path / "a.csv", SAVED[form]), RIGHT)


def test_workbooks_and_parquet_give_the_clean_values(tmp_path):
    read(tmp_path / "a.csv", CLEAN)
    frame = pd.read_csv(tmp_path / "a.csv").astype({"ill": float, "city": "category"})
    frame.to_parquet(tmp_path / "a.parquet")
    with pd.ExcelWriter(tmp_path / "a.xlsx") as book:
        pd.DataFrame({"about": ["dose"]}).to_excel(book, sheet_name="notes")
        frame.to_excel(book, sheet_name="data", startrow=2, startcol=1)
    for name in ("a.parquet", "a.xlsx"):
        np.testing.assert_array_equal(read(tmp_path / name), RIGHT)


def test_workbook_keeps_numbers_apart_from_typed_text_and_refuses_two_tables(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(SCHEMA.header)
    book.active.append([1.234, "3,5", "Bern", 1])
    book.save(tmp_path / "a.xlsx")
    assert read(tmp_path / "a.xlsx").tolist() == [[1.234, 3.5, 0, 1]]
    book.copy_worksheet(book.active)
    book.save(tmp_path / "a.xlsx")
    with raises("table.ambiguous-sheet", match="'Sheet', 'Sheet Copy'"):
        read(tmp_path / "a.xlsx")


@pytest.mark.parametrize(
    ("content", "code", "named"),
    [
        ("A title\n" + CLEAN + "\n# later\n2 mg,1,Bern,0\n", "table.not-a-number", "row 8, column 'dose': '2 mg'"),
        (CLEAN + "1,1,Genf,0\n", "table.unknown-category", "row 5, column 'city': 'Genf' .*'Bern', 'Zürich'"),
        (CLEAN + "1e99,1,Bern,0\n", "table.number-too-large", "row 5, column 'dose': '1e99'"),
        (CLEAN + '"2,5",1,Bern,0\n', "table.not-a-number", "row 5, column 'dose': '2,5' .*decimal point"),
        (CLEAN + "2,5,1,Bern,0\n", "table.wrong-cell-count", "row 5: 5 cells"),
        (CLEAN + "2; 1; Bern; 0\n", "table.wrong-cell-count", "row 5: 1 cell"),
        (CLEAN + "Total,8830,,2\n", "table.summary-row", "row 5: 'Total'"),
        (CLEAN.replace("Bern,0", 'Bern,"0'), "table.unclosed-quote", "row 2:"),
        (CLEAN.replace("dose", "dosis"), "table.missing-column", "column 'dose'.*rename 'dosis'"),
        (CLEAN.replace("city", "Dose"), "table.missing-column", "2 columns .*'dose'"),
        (HEADER, "table.no-rows", "no rows"),
        (b"PAR1 and no more", "table.damaged", ""),
        (b"PK\x03\x04 and no more", "table.damaged", ""),
    ],
)
def test_refusal_names_file_row_and_column(tmp_path, content, code, named):
    with raises(code, match=f"a.csv.*{named}") as refusal:
        read(tmp_path / "a.csv", content)
    assert "Remedy" in str(refusal.value)


def test_workbook_cells_that_only_seem_empty_are_refused(tmp_path):
    book = openpyxl.Workbook()
    for row in (SCHEMA.header, [1, 2, "Bern", 1], [1, "=B2+1", "Bern", 1]):
        book.active.append(row)
    for code, cells in (("table.formula-without-result", "B3"), ("table.merged-cells", "C2:C3")):
        book.save(tmp_path / "a.xlsx")
        with raises(code, match=cells):
            read(tmp_path / "a.xlsx")
        book.active.merge_cells("C2:C3")


def test_number_that_fits_both_decimal_marks_is_not_guessed(tmp_path):
    with raises("table.ambiguous-decimal-mark", match="row 2, column 'body_mass': '3.750'"):
        read(tmp_path / "a.csv", HEADER.replace(",", ";") + "1;3.750;Bern;0\n")
    assert [read(tmp_path / "a.csv", decimal=mark)[0, 1] for mark in ("point", "comma")] == [3.75, 3750]


@pytest.mark.parametrize("marks", [",.", ".,", " ,", " .", "'.", "\xa0,"])
def test_three_decimals_after_thousands_are_decimals(tmp_path, marks):
    cells = [f"{number:,.3f}".translate(str.maketrans(",.", marks)) for number in (1000.0, -1234567.125)]
    text = HEADER.replace(",", ";") + "".join(f"1;{cell};Bern;0\n" for cell in cells)
    assert read(tmp_path / "a.csv", text)[:, 1].tolist() == [1000.0, -1234567.125]


@settings(max_examples=40)
@given(st.lists(st.floats(-1e9, 1e9), min_size=1, max_size=4), st.integers(0, 5), st.sampled_from([",.", ".,", " ,"]))
def test_numbers_of_any_locale_are_right_or_refused_as_ambiguous(tmp_path_factory, numbers, digits, marks):
    cells = [f"{number:,.{digits}f}".translate(str.maketrans(",.", marks)) for number in numbers]
    text = HEADER.replace(",", ";") + "".join(f"1;{cell};Bern;0\n" for cell in cells)
    try:
        found = read(tmp_path_factory.getbasetemp() / "locale.csv", text)[:, 1].tolist()
    except ConfigError as error:
        found = "decimals or thousands" in str(error) and digits in (0, 3)
    assert found in (True, [round(number, digits) for number in numbers])


@pytest.mark.parametrize("limit", ["BYTES_MAX", "CELLS_MAX", "COLUMNS_MAX"])
def test_too_large_table_is_refused_before_it_is_parsed(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(files if limit == "BYTES_MAX" else text_files, limit, 3)
    monkeypatch.delattr(text_files.pyarrow.csv, "read_csv")
    with raises("table.too-large", match=r"limit is 3\b"):
        read(tmp_path / "a.csv", CLEAN)


def table(path, doses, more=""):
    path.write_text(HEADER + "".join(f"{dose},1,Bern,1\n" for dose in doses) + more)
    return load_table(SCHEMA, path, None, None)


def test_split_survives_sorting_and_new_rows(tmp_path):
    first, turned, grown = (table(tmp_path / "a", doses) for doses in (range(400), range(400)[::-1], range(-50, 500)))
    assert 80 < len(first.test) < 120
    np.testing.assert_array_equal(first.train, turned.train)
    assert set(first.test[:, 0]) == set(grown.test[:, 0]) & set(range(400))
    assert 80 < len(table(tmp_path / "a", [7] * 400).test) < 120, "equal rows are on both sides"


def test_rows_without_target_and_codes_for_missing_values_are_reported(tmp_path):
    found = table(tmp_path / "a", [*range(100, 130), -9], "5,1,Bern,\n")
    assert (found.samples, len(found.train) + len(found.test)) == (32, 31)
    assert "lack of a target: row 33" in found.notes[0]
    assert "-9 lies far from the other values of 'dose'" in found.notes[1]


def test_features_are_scaled_filled_clipped_and_one_hot():
    found = features(np.array(RIGHT), SCHEMA, Scaler((1.0, 4000.0), (0.5, 100.0)))
    assert found.tolist() == [[1, -2.5, 1, 0], [0, 1, 0, 1], [-2.5, -10, 0, 0]]


@pytest.mark.parametrize(("masses", "right"), [(["3,750"], 3.75), (["3.750"], 3750), (["3,750", 2.5], None)])
def test_numbers_of_a_workbook_say_nothing_of_the_decimal_mark_of_its_texts(tmp_path, masses, right):
    book = openpyxl.Workbook()
    for row in (SCHEMA.header, *([1.5, mass, "Bern", 1] for mass in masses)):
        book.active.append(row)
    book.save(path := tmp_path / "a.xlsx")
    with raises("table.ambiguous-decimal-mark", match="row 2, column 'body_mass'"):
        read(path)
    if right:
        assert read(path, decimal="comma").tolist() == [[1.5, right, 0, 1]]


def test_float32_in_parquet_meets_thresholds_and_codes_as_its_text_does(tmp_path):
    pd.DataFrame({"x": [-99.9, 0.1, None], "y": [6.4, 6.5, 6.3]}, dtype="float32").to_parquet(path := tmp_path / "a")
    x, y = Column(name="x", missing=("-99.9",)), Column(name="y", above=6.4)
    found = matrix(open_table(path, DataSchema(columns=(x,), target=y), None), (x, y))
    np.testing.assert_array_equal(found, [[np.nan, 0], [0.1, 1], [np.nan, 0]])


def test_refusal_of_several_columns_has_a_line_for_each_and_the_fields_of_the_last(tmp_path):
    with pytest.raises(ConfigError) as refusal:
        read(tmp_path / "a.csv", CLEAN.replace("1.5", "much").replace("Bern", "Rome"))
    first, last = str(refusal.value).split("\n")
    assert "'much' is not a number with a decimal point. Remedy: write the number alone" in first
    assert last.endswith(f"'Rome' is none of 'Bern', 'Zürich'. Remedy: {refusal.value.remedy}")
    assert refusal.value.code == "table.unknown-category"


def test_note_on_a_guessed_encoding_follows_the_remedy_for_a_missing_header(tmp_path):
    with pytest.raises(ConfigError) as refusal:
        read(tmp_path / "a.csv", "Größe,Maß\n1,2\n".encode("cp1252"))
    assert refusal.value.code == "table.no-header"
    assert refusal.value.text.endswith("row 1 has 'Größe', 'Maß'")
    assert "read as Windows-1252" in refusal.value.remedy


@pytest.mark.parametrize(
    ("values", "tests", "copies"),
    [(10**6, slice(150, 250), 50), (10**6, slice(200, 300), 0), (3, slice(200, 300), 0), (3, slice(0, 200), 200)],
    ids=["half are copies", "other patients", "other patients with equal values", "the same table"],
)
def test_test_rows_count_as_copies_unless_chance_explains_them(tmp_path, values, tests, copies):
    schema = DataSchema(
        columns=(Column(name="x"),), target=Column(name="y", categories=("0", "1")), statistics="agreed"
    )
    random = np.random.default_rng(0)
    lines = [f"{random.integers(values)},{random.integers(2)}\n" for _ in range(300)]
    for name, part in ("train.csv", lines[:200]), ("test.csv", lines[tests]):
        (tmp_path / name).write_text("x,y\n" + "".join(part))
    assert load_table(schema, tmp_path / "train.csv", tmp_path / "test.csv", None).copied_tests.sum() == copies
