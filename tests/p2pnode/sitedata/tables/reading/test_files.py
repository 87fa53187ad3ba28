import decimal
import gzip
import uuid
import zipfile
from datetime import date

import openpyxl
import pyarrow as pa
import pytest
from pyarrow import parquet

from p2pnode.sitedata.tables.reading import parquet_files
from p2pnode.sitedata.tables.reading.files import read_cells
from tests.raising import raises


def column(path, name, **options):
    return read_cells(path, [name], **options).column(name).to_pylist()


@pytest.mark.parametrize("encoding", ["PLAIN", "DELTA_BYTE_ARRAY", "DELTA_LENGTH_BYTE_ARRAY"])
def test_parquet_text_is_read_in_every_encoding(tmp_path, encoding):
    options = {"use_dictionary": False, "column_encoding": {"sex": encoding}, "row_group_size": 2}
    parquet.write_table(pa.table({"sex": ["f", "m", None], "age": [1, 2, 3]}), tmp_path / "a", **options)
    assert column(tmp_path / "a", "sex") == ["f", "m", ""]


def test_parquet_columns_of_other_types_spoil_no_other_one(tmp_path):
    odd = {
        "scan": pa.array([b"\xff\x00", b"\x89"]),
        "key": pa.array([uuid.UUID(int=2**127 + i).bytes for i in (1, 2)], pa.uuid()),
        "visits": pa.array([[1], [2, 3]]),
        "a": pa.array([{"b": 1, "c": [2]}] * 2),
        "labs": pa.array([[("k", 1)]] * 2, pa.map_(pa.string(), pa.int8())),
        "stay": pa.array([1, 2], pa.duration("s")),
        "seen": pa.array([2**62, 0], pa.timestamp("us", "Mars/Olympus")),
        "nothing": pa.nulls(2),
        "price": pa.array([decimal.Decimal("1.50"), None]),
        "half": pa.array([1.5, None], pa.float16()),
    }
    parquet.write_table(pa.table({**odd, "a.b": [7, 8]}), path := tmp_path / "a")
    assert (column(path, "a.b"), column(path, "price"), column(path, "half")) == (["7", "8"], *[[1.5, None]] * 2)
    assert len(set(column(path, "key"))) == 2
    for name in ("scan", "visits"):
        with raises("table.unsupported-column-type", match=f"column '{name}'"):
            column(path, name)


@pytest.mark.parametrize("options", [{}, {"use_dictionary": False, "column_encoding": "DELTA_BYTE_ARRAY"}])
def test_parquet_text_that_unpacks_beyond_the_limit_is_refused(tmp_path, monkeypatch, options):
    parquet.write_table(pa.table({"note": ["x" * 1000] * 1000}), tmp_path / "a", **options)
    monkeypatch.setattr(parquet_files, "BYTES_MAX", 50_000)
    with raises("table.too-large", match=r"[\d,]+ unpacked bytes"):
        column(tmp_path / "a", "note")


def workbook(path, cell, *changes):
    book = openpyxl.Workbook()
    for row in (["age", "dose"], [20, cell], [30, 5]):
        book.active.append(row)
    book.save(path)
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name) for name in archive.namelist()}
    for old, new in changes:
        assert any(old in part for part in parts.values())
        parts = {name: part.replace(old, new) for name, part in parts.items()}
    with zipfile.ZipFile(path, "w") as archive:
        for name, part in parts.items():
            archive.writestr(name, part)
    return path


@pytest.mark.parametrize(
    "cell", [b' t="str"><f>A2</f>', b' s="0" t="n"><f t="shared" si="0"/><v/>', b'>\n <f t="array" ref="B2">A2</f>\n']
)
def test_formula_without_result_is_refused_only_where_it_is_used(tmp_path, cell):
    path = workbook(tmp_path / "a.xlsx", "=A2", (b"><f>A2</f><v />", cell))
    assert column(path, "age") == ["20", "30"]
    with raises("table.formula-without-result", match="column 'dose'.* B2"):
        column(path, "dose")


def test_formula_whose_result_is_the_empty_text_is_an_empty_cell(tmp_path):
    assert column(workbook(tmp_path / "a.xlsx", "=A2", (b"><f>", b' t="str"><f>')), "dose") == ["", "5"]


@pytest.mark.parametrize(
    "change",
    [
        (b'<family val="2"', b'<family val="34"'),
        (b"<fill><patternFill /></fill>", b"<fill/>"),
        (b"schemas.openxmlformats.org/spreadsheetml/2006/main", b"purl.oclc.org/ooxml/spreadsheetml/main"),
    ],
)
def test_workbook_is_read_whatever_its_styles_and_dialect(tmp_path, change):
    assert column(workbook(tmp_path / "a.xlsx", date(2020, 1, 2), change), "dose") == ["2020-01-02 00:00:00", "5"]


def test_other_formats_are_refused_with_the_formats_that_are_read(tmp_path):
    with zipfile.ZipFile(tmp_path / "a.ods", "w") as archive:
        archive.writestr("content.xml", "")
    (tmp_path / "a.xls").write_bytes(b"\xd0\xcf\x11\xe0\0")
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"x,y\n1,2\n"))
    for suffix, code in (("ods", "table.damaged"), ("xls", "table.not-text"), ("gz", "table.not-text")):
        with raises(code, match="save the table as CSV, xlsx or Parquet"):
            column(tmp_path / f"a.{suffix}", "x")


@pytest.mark.parametrize(
    ("encoding", "word", "code"),
    [
        ("cp1251", "пол", "table.no-header"),
        ("gb18030", "性别", "table.no-header"),
        ("shift_jis", "、性別", "table.not-text"),
        ("utf-16-le", "sex", "table.not-text"),
    ],
)
def test_encoding_can_be_named_and_is_the_remedy(tmp_path, encoding, word, code):
    text = f"age,{word}\n1,{word}\n"
    (tmp_path / "utf8").write_text(text, encoding="utf-8")
    (tmp_path / "a").write_text(text, encoding=encoding)
    assert (
        column(tmp_path / "a", word, encoding=encoding) == column(tmp_path / "utf8", word, encoding=encoding) == [word]
    )
    with raises(code, match="--encoding"):
        column(tmp_path / "a", word)
    with raises("table.unknown-encoding"):
        column(tmp_path / "a", word, encoding="rot13")


@pytest.mark.parametrize("note", ["fever, cough, pain\nno rash, no nausea", "seen\nfever, cough, pain", "a,b\nc,d,e,f"])
def test_note_of_several_lines_is_one_cell(tmp_path, note):
    (tmp_path / "a").write_text(f'age,ill,note\n1,0,"{note}"\n2,1,\n')
    assert column(tmp_path / "a", "note") == [note, ""]


@pytest.mark.parametrize("rows", ['1,"a,0\n2,b",1\n', '1, a,"0\n2, b, 1\n', '"1,a,0\n2,b,1\n3",c,1\n'])
def test_stray_quotation_marks_swallow_no_rows(tmp_path, rows):
    (tmp_path / "a").write_text("age,kind,ill\n" + rows)
    with raises("table.unclosed-quote", match="row 2:"):
        column(tmp_path / "a", "age")


@pytest.mark.parametrize("first", ["age,hiv,ill", "age,hiv,", "age,hiv,age", "Alter (J),HIV?,krank"])
def test_schema_cannot_rename_the_columns_of_a_file_with_its_own_header(tmp_path, first):
    (tmp_path / "a.csv").write_text(f"{first}\n51,0,n\n?,1,y\n40.5,0,y\n")
    with raises("table.no-header", match="'weekend'.* row 1"):
        column(tmp_path / "a.csv", "weekend", headers=[["years", "weekend", "outcome"]])


@pytest.mark.parametrize(
    "first", ["NA,yes,n", "n.d.,n.d.,n", "n.d.,1,n", "-,unknown,y", "n.d.,<5,y", "1e-3,NA,y", "n.d.,?,y"]
)
def test_first_row_with_missing_values_is_no_header(tmp_path, first):
    (tmp_path / "a.csv").write_text(f"{first}\n51,0,n\n?,1,y\n40.5,0,y\n")
    assert len(column(tmp_path / "a.csv", "weekend", headers=[["years", "weekend", "outcome"]])) == 4


@pytest.mark.parametrize("encoding", ["cp1252", "utf-8", "utf-8-sig", "utf-16"])
def test_accented_names_are_read_as_excel_saves_them(tmp_path, encoding):
    (tmp_path / "a").write_text("Ward 3\r\nname;dose\r\nMuñoz;1,5\r\nSøren Åberg;2\r\n", encoding=encoding)
    cells = read_cells(tmp_path / "a", ["dose"])
    assert cells.column("name").to_pylist() == ["Muñoz", "Søren Åberg"]
    assert (cells.delimiter, cells.rows[0]) == (";", 3)
    assert ["ñ" in note and "Muñoz" not in note for note in cells.notes] == [True] * (encoding == "cp1252")


def test_delimiter_within_every_cell_does_not_split_it(tmp_path):
    (tmp_path / "a").write_text("pressure,ill\n" + "120|80|60,1\n" * 30)
    assert column(tmp_path / "a", "pressure") == ["120|80|60"] * 30
