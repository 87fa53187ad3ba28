"""A table within the manual's limits is read, and one past a limit is refused early, by that limit."""

import csv
import io
import json
import re
import zipfile

import numpy as np
import openpyxl
import pandas as pd
import pytest
from openpyxl.xml.constants import SHARED_STRINGS, SHEET_MAIN_NS

from p2pnode.config.data_schema import CLASSES_MAX, COLUMNS_MAX, LABEL_MAX, Column, DataSchema
from p2pnode.sitedata import schema_file
from p2pnode.sitedata.schema_file import SCHEMA_BYTES_MAX, bytes_of, load_schema, schema_text
from p2pnode.sitedata.tables import rows
from p2pnode.sitedata.tables.reading import cells, text_files, workbooks
from p2pnode.sitedata.tables.reading.files import read_cells
from p2pnode.sitedata.tables.schema import column_inference, identifiers, inference
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX
from tests.raising import raises
from tests.test_architecture import ROOT

pytestmark = pytest.mark.long


def count_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given, **named: calls.append(given) or original(*given, **named))
    return calls


def test_manual_states_the_limits_of_the_code():
    section = (ROOT / "docs/reference/data.md").read_text().partition("### Limits")[2].partition("###")[0]
    found = re.findall(r"(?m)^\| (.+?) \| ([0-9,]+)( MiB)? \|", section)
    assert {what: int(number.replace(",", "")) * (2**20 if unit else 1) for what, number, unit in found} == {
        "size of a file": cells.BYTES_MAX,
        "columns": COLUMNS_MAX,
        "cells of CSV, TSV or Parquet": cells.CELLS_MAX,
        "cells of a workbook": cells.WORKBOOK_CELLS_MAX,
        "rows times inputs of the model": cells.INPUTS_MAX,
        "rows up to the header": cells.HEAD_ROWS,
        "bytes up to the end of the header": text_files.HEAD_BYTES,
        "characters of a column's name": LABEL_MAX,
        "categories of an inferred column": column_inference.CATEGORIES_MAX,
        "categories of any column": CLASSES_MAX,
        "size of the columns in a schema": SCHEMA_BYTES_MAX,
    }


@pytest.mark.parametrize("wanted", ["x0", "x2999", "misspelt"])
@pytest.mark.parametrize("delimiter", ",\t")
def test_wide_text_file_is_refused_by_its_width_wherever_the_target_is(tmp_path, wanted, delimiter):
    lines = [f"x{i}" for i in range(3000)], ["1"] * 3000
    (tmp_path / "a").write_text("".join(delimiter.join(line) + "\n" for line in lines))
    with raises("table.too-large", match="3,000 columns; the limit is 2,000"):
        read_cells(tmp_path / "a", [wanted])


@pytest.mark.parametrize("at", [0, 70, 99])
@pytest.mark.parametrize("cell", ["z" * 150_000, "z, z\n" * 30_000 + "z"], ids=["word", "lines"])
def test_cell_of_any_length_is_read(tmp_path, monkeypatch, at, cell):
    monkeypatch.setattr(text_files, "_BLOCK_BYTES", 1000)
    notes, usual_limit = ["a"] * at + [cell] + ["a"] * (99 - at), csv.field_size_limit()
    pd.DataFrame({"x": 1, "note": notes, "y": 0}).to_csv(tmp_path / "a", index=False)
    assert read_cells(tmp_path / "a", ["y"]).column("note").to_pylist() == notes
    assert csv.field_size_limit() == usual_limit


def test_unclosed_quote_in_a_long_file_is_not_called_damage(tmp_path, monkeypatch):
    monkeypatch.setattr(text_files, "_BLOCK_BYTES", 1000)
    (tmp_path / "a").write_text('x,note,y\n1,a,0\n1,"a,0\n' + "1,a,0\n" * 1000)
    with raises("table.wrong-cell-count", match="row 3"):
        read_cells(tmp_path / "a", ["y"])


@pytest.mark.parametrize(("wanted", "code"), [("x", "table.too-large"), ("y", "table.no-header")])
def test_header_that_ends_too_late_is_refused_by_that_limit(tmp_path, monkeypatch, wanted, code):
    monkeypatch.setattr(text_files, "HEAD_BYTES", 100)
    (tmp_path / "a").write_text(f"x,{'long' * 50},y\n1,2,0\n")
    with raises(code, match="row 1 ends beyond the first 100 bytes"):
        read_cells(tmp_path / "a", [wanted])


@pytest.mark.parametrize("seed", range(10))
def test_limit_of_cells_counts_rows_and_not_lines(tmp_path, monkeypatch, seed):
    rng = np.random.default_rng(seed)
    notes = rng.choice(["a", '5" wide', '"a\nb\nc"', '"say ""a""\n"', '""'], (12, 2))
    (tmp_path / "a").write_text("p,x,q\n" + "\n".join(f"{p},1,{q}" for p, q in notes) + "\n" * (seed % 2))
    monkeypatch.setattr(text_files, "CELLS_MAX", 36)
    assert len(read_cells(tmp_path / "a", ["x"]).rows) == 12
    monkeypatch.setattr(text_files, "CELLS_MAX", 35)
    with raises("table.too-large", match="36 cells"):
        read_cells(tmp_path / "a", ["x"])


def workbook(path, edit=lambda markup: markup):
    """The table has 500 rows of 2 columns. Its texts are shared strings, as a spreadsheet program writes them."""
    book = openpyxl.Workbook()
    book.active.append(["name", "y"])
    for row in range(499):
        book.active.append([str(row), row])
    book.save(file := io.BytesIO())
    with zipfile.ZipFile(file) as old:
        parts = {name: old.read(name).decode() for name in old.namelist()}
    sheet, types = "xl/worksheets/sheet1.xml", "[Content_Types].xml"
    parts[sheet] = edit(re.sub(r't="inlineStr"><is><t>(\d+)</t></is>', r't="s"><v>\1</v>', parts[sheet]))
    texts = "".join(f"<si><r><t>text</t></r><r><t> {row}</t></r></si>" for row in range(499))
    parts["xl/sharedStrings.xml"] = f'<sst xmlns="{SHEET_MAIN_NS}">{texts}</sst>'
    listed = f'<Override PartName="/xl/sharedStrings.xml" ContentType="{SHARED_STRINGS}"/></Types>'
    parts[types] = parts[types].replace("</Types>", listed)
    with zipfile.ZipFile(path, "w") as new:
        for name, part in parts.items():
            new.writestr(name, part)
    return path


def stating(size):
    return lambda markup: re.sub("<dimension[^>]*>", size, markup)


def prefixed(markup):
    return re.sub("<(/?)(?=[a-z])", r"<\1x:", markup).replace("xmlns=", "xmlns:x=")


def with_empty_rows(markup):
    empty = "".join(f'<row r="{row}"><c r="A{row}" s="0"/></row>' for row in range(501, 900))
    return markup.replace("</sheetData>", empty + "</sheetData>")


@pytest.mark.parametrize(
    "edit",
    [
        str,
        stating(""),
        stating('<dimension ref="A1"/>'),
        stating('<dimension ref="A1:Z9999"/>'),
        prefixed,
        with_empty_rows,
    ],
    ids=["true size", "no size", "understated", "overstated", "prefixed", "empty rows"],
)
def test_workbook_is_judged_by_its_cells_before_they_are_parsed(tmp_path, monkeypatch, edit):
    path = workbook(tmp_path / "a.xlsx", edit)
    monkeypatch.setattr(workbooks, "WORKBOOK_CELLS_MAX", 1000)
    assert read_cells(path, ["y"]).column("name").to_pylist() == [f"text {row}" for row in range(499)]
    monkeypatch.setattr(workbooks, "WORKBOOK_CELLS_MAX", 999)
    parsed = count_calls(monkeypatch, workbooks._Sheet, "parse_cell")
    texts = count_calls(monkeypatch, workbooks.Text, "from_tree")
    with raises("table.too-large", match="1,000 cells in a workbook"):
        read_cells(path, ["y"])
    assert max(len(parsed), len(texts)) <= 2 * (cells.HEAD_ROWS + 1)


def test_large_sheet_beside_the_table_does_not_count(tmp_path, monkeypatch):
    book = openpyxl.load_workbook(workbook(tmp_path / "a.xlsx"))
    book.create_chartsheet().add_chart(openpyxl.chart.BarChart())
    table = book.create_sheet()
    table.append(["age", "ill"])
    table.append([50, "yes"])
    book.save(tmp_path / "a.xlsx")
    monkeypatch.setattr(workbooks, "WORKBOOK_CELLS_MAX", 200)
    assert read_cells(tmp_path / "a.xlsx", ["ill"]).column("ill").to_pylist() == ["yes"]


@pytest.mark.parametrize(
    ("owner", "limit", "value", "code"),
    [
        (cells, "INPUTS_MAX", 60 * 10, "table.too-many-inputs"),
        (schema_file, "SCHEMA_BYTES_MAX", 200, "schema.too-large"),
    ],
)
def test_inference_stops_at_the_column_that_passes_a_limit(tmp_path, monkeypatch, owner, limit, value, code):
    table = pd.DataFrame({f"x{i}": ["red", "green", "blue"] * 20 for i in range(30)}).assign(y=[0, 1] * 30)
    table.to_csv(tmp_path / "a", index=False)
    for module in (owner, inference):
        monkeypatch.setattr(module, limit, value)
    inferred = count_calls(monkeypatch, column_inference.ColumnInference, "feature")
    with raises(code, match=f"the limit is {value}"):
        infer_schema([tmp_path / "a"], Hints("y"))
    assert len(inferred) == 4


def test_too_many_categories_are_refused_before_any_column_is_inferred(tmp_path, monkeypatch):
    pd.DataFrame({"x": 1, "ward": range(CLASSES_MAX + 1), "y": 0}).to_csv(tmp_path / "a", index=False)
    monkeypatch.delattr(column_inference.ColumnInference, "feature")
    with raises("schema.too-many-categories", match="2,001 different values; the limit is 2,000"):
        infer_schema([tmp_path / "a"], Hints("y", categories=["ward"]))


@pytest.mark.parametrize("length", [3, 80])
def test_largest_schema_is_read_again_and_fits_a_genesis(tmp_path, length):
    first = Column(name="x000", categories=[f"{i:x>{length}}" for i in range(900)])
    columns = [first.model_copy(update={"name": f"x{i:03}"}) for i in range(SCHEMA_BYTES_MAX // bytes_of(first) + 1)]
    too_large = DataSchema.model_construct(target=Column(name="y"), columns=tuple(columns))
    schema, file = too_large.model_copy(update={"columns": too_large.columns[1:]}), tmp_path / "s.toml"
    file.write_text(schema_text(schema), encoding="utf-16", newline="\r\n")  # as PowerShell redirects it
    assert load_schema(file) == schema
    assert len(json.dumps({"training": {"data": schema.model_dump()}}, indent=2)) < 0.75 * RECORD_FILE_BYTES_MAX
    with raises("schema.too-large", match="the limit is 1,048,576"):
        schema_file.require_small(too_large.row_columns, file)


@pytest.mark.parametrize(("options", "name"), [((), "s.toml"), (("--json",), "s.json")])
def test_printed_schema_is_read_again_whatever_its_texts(tmp_path, call, options, name):
    texts = ['a "b"', "c\\d", "[red]e[/]", ":smile:", "می\u200cخواهم", "👩\u200d⚕️", "f = g, h: i", "# j"]
    table = pd.DataFrame(dict.fromkeys(texts, texts * 10)).assign(y=[0] * 40 + [1] * 40)
    table.to_csv(path := tmp_path / "a.csv", index=False)
    code, out, _ = call("schema", str(path), "--target=y", "--model=mlp", *options)
    (tmp_path / name).write_text(out, encoding="utf-8")
    assert code == 0
    assert load_schema(tmp_path / name) == infer_schema([path], Hints("y"))[0].with_model("mlp")


def test_search_for_patients_examines_a_bounded_number_of_columns_for_each(tmp_path, monkeypatch):
    """Each of these columns recodes all others, so none proves that rows belong to one patient."""
    table = pd.DataFrame({f"x{i}": np.repeat(np.arange(30) * 1.5 + i, 3) for i in range(50)}).assign(y=[0, 1] * 45)
    table.to_csv(tmp_path / "a", index=False)
    examined = count_calls(monkeypatch, identifiers, "_follows")
    assert infer_schema([tmp_path / "a"], Hints("y"))[0].group is None
    assert 0 < len(examined) <= 50 * 20


def test_table_that_lacks_many_columns_is_searched_only_for_those_that_the_error_names(tmp_path, monkeypatch):
    (tmp_path / "a").write_text("x,y\n1,0\n")
    schema = DataSchema(columns=[Column(name=f"z{i}") for i in range(100)], target=Column(name="y"))
    searches = count_calls(monkeypatch, cells, "get_close_matches")
    with raises("table.missing-column", match="and 80 more columns"):
        rows.load_table(schema, tmp_path / "a", None, None)
    assert len(searches) == 20


def notes_on_wards(folder, *wards):
    for site, cells_ in enumerate(wards):
        pd.DataFrame({"ward": cells_, "y": np.arange(len(cells_)) % 2}).to_csv(folder / f"{site}", index=False)
    return " ".join(infer_schema([folder / "0", folder / "1"], Hints("y", categories=["ward"]))[1])


@pytest.mark.parametrize(("levels", "sizes"), [(2000, (10_000, 10_000)), (300, (600, 1500)), (100, (250, 250))])
def test_sites_that_sample_the_same_categories_are_not_told_to_recode(tmp_path, levels, sizes):
    rng, wards = np.random.default_rng(0), [f"w{i}" for i in range(levels)]
    assert "recode" not in notes_on_wards(tmp_path, *(rng.choice(wards, size) for size in sizes))


def test_category_that_is_spelt_differently_among_many_is_named(tmp_path):
    wards = [f"w{i}" for i in range(40)]
    found = notes_on_wards(tmp_path, [*wards, "x-ray"] * 10, [*wards, "xray unit"] * 10)
    assert re.search("has 'x-ray', but .* has 'xray unit'.*recode", found)
