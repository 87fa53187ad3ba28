"""The estimates have the training rows and the test rows, and no patient twice."""

import numpy as np
import pytest

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.tables.rows import load_table

SCHEMA = DataSchema(statistics="agreed", columns=(Column(name="x"),), target=Column(name="y", categories=("0", "1")))


@pytest.mark.parametrize(
    ("values", "tests", "copies"),
    [(10**6, slice(150, 250), 50), (10**6, slice(200, 300), 0), (3, slice(200, 300), 0), (3, slice(0, 200), 200)],
    ids=["half are copies", "other patients", "other patients with equal values", "the same table"],
)
def test_test_rows_count_as_copies_unless_chance_explains_them(tmp_path, values, tests, copies):
    random = np.random.default_rng(0)
    lines = [f"{random.integers(values)},{random.integers(2)}\n" for _ in range(300)]
    for name, part in ("train.csv", lines[:200]), ("test.csv", lines[tests]):
        (tmp_path / name).write_text("x,y\n" + "".join(part))
    assert load_table(SCHEMA, tmp_path / "train.csv", tmp_path / "test.csv", None).copied_tests.sum() == copies
