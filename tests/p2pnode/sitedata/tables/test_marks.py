import datetime
import random

import numpy as np
import openpyxl
import pandas as pd
import pytest

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.tables.marks import row_marks
from p2pnode.sitedata.tables.reading.files import read_cells
from p2pnode.sitedata.tables.rows import load_table

pytestmark = pytest.mark.long


def frame(rows):
    draw = np.random.default_rng(0)
    numbers = {name: draw.integers(0, 9, rows) / 4 for name in "abc"}
    numbers["c"][::7] = np.nan
    words = {name: draw.choice(["n", "y"], rows) for name in ("ill", "dead")}
    return pd.DataFrame({"id": np.arange(rows) + 2**40, "row": np.arange(rows), **numbers, **words})


def marks(path):
    return row_marks(read_cells(path, ["a", "ill"]))


def test_marks_are_the_same_in_every_format_and_order_of_columns(tmp_path):
    (table := frame(60)).to_csv(tmp_path / "a.csv", index=False)
    table[table.columns[::-1]].assign(empty="").to_csv(tmp_path / "b.csv", index=False, sep=";", decimal=",")
    table.to_parquet(tmp_path / "c.parquet")
    table.to_excel(tmp_path / "d.xlsx", index=False)
    first, *others = (marks(path).tolist() for path in sorted(tmp_path.iterdir()))
    assert others == [first] * 3
    assert len(set(first)) == 60


def test_values_in_other_columns_give_another_mark(tmp_path):
    """Else two such rows would count as equal, and trade their marks when the file is sorted."""
    found = []
    for cells in ("0,1", "1,0", "0,", ",0", "0,0", "1,1"):
        (tmp_path / "a.csv").write_text(f"a,b,ill\n{cells},y\n", encoding="utf-8")
        found += marks(tmp_path / "a.csv").tolist()
    assert len(set(found)) == 6


@pytest.mark.parametrize("seed", range(5))
def test_no_schema_order_or_new_row_moves_a_row_between_training_and_test(tmp_path, seed):
    draw, whole, trained, tested = random.Random(seed), frame(400), set(), set()
    for _ in range(8):
        whole.sample(draw.randint(200, 400), random_state=draw.randrange(99)).to_csv(tmp_path / "a.csv", index=False)
        names = ["row", *draw.sample("abc", draw.randint(0, 3))]
        columns = tuple(Column(name=name, missing=draw.choice([(), ("0.25",)])) for name in names)
        target = Column(name=draw.choice(["ill", "dead"]), categories=draw.choice([("n", "y"), ("y", "n")]))
        table = load_table(DataSchema(columns=columns, target=target), tmp_path / "a.csv", None, None)
        trained, tested = trained | set(table.train[:, 0]), tested | set(table.test[:, 0])
    assert not trained & tested
    assert 70 < len(tested) < 130


@pytest.mark.parametrize(
    ("name", "known"),
    [("a.csv", [9972656684199527358, 8951111292477227941]), ("a.xlsx", [11738887568837762303, 3321283324556979640])],
)
def test_marks_stay_those_that_homes_have_stored(tmp_path, name, known):
    """A reader that spells one of these cells differently would make private runs forget their training rows."""
    text = 'Ward 3\r\na;name;ill\r\n1.234,5; Muñoz;n\r\n# checked\r\n?;"two\r\nlines";y\r\n'
    (tmp_path / "a.csv").write_bytes(text.encode("cp1252"))
    book = openpyxl.Workbook()
    for row in (
        ["Ward 3"],
        ["a", "seen", "note", "ill"],
        [1.234, datetime.date(2020, 1, 2), "two_x000D_\nlines", True],
        [7, datetime.timedelta(hours=30), "#DIV/0!", False],
    ):
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    assert marks(tmp_path / name).tolist() == known
