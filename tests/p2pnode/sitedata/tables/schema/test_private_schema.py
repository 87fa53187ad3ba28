"""No row decides what an inferred private schema says."""

import random

import pytest

from p2pnode.cli.draft.data_options import Data, _without_traces, inferred_schema
from p2pnode.errors import ConfigError

COLUMNS = {
    "dose": lambda row: row % 17 / 4,
    "smokes": lambda row: row % 2 if row > 1 else "x",
    "flag": lambda row: row % 2,
    "sex": lambda row: ("female", "male")[row % 2],
    "consent": lambda row: "yes",
    "rare": lambda row: "",
    "id": lambda row: 1000 + row,
    "patient": lambda row: 1000 + row - (row % 20 == 1),
}


def published(file, names, rows, **options):
    file.write_text("\n".join(",".join(map(str, row)) for row in ([*names, "age", "ill"], *rows)))
    data = Data(target="ill", table=[file], **options)
    try:
        return _without_traces(inferred_schema([file], data), data)
    except ConfigError:
        return None


@pytest.mark.long
def test_tables_that_differ_by_one_row_get_the_same_schema_or_a_refusal(tmp_path):
    same = 0
    for name, cell in COLUMNS.items():
        draw = random.Random(name)
        rows = [(cell(row), draw.randint(20, 90), draw.randint(0, 1)) for row in range(60)]
        others = [(value, 50, 1) for value in ("", "x", "no", 0.5, 1003)] + [(cell(5), 50, 0.5)]
        found = [published(tmp_path / "a.csv", [name], rows + more) for more in ([], *([row] for row in others))]
        found.append(published(tmp_path / "a.csv", [name], rows[2:]))
        accepted = [one for one in found if one is not None]
        assert all(one == accepted[0] for one in accepted), name
        same += len(accepted)
    assert same > 10


def test_owner_names_the_columns_that_are_no_features(tmp_path):
    rows = [(1000 + row // 2, "yes", 20 + row * 7 % 50, row // 2 % 2) for row in range(60)]
    options = {}, {"group": "patient"}, {"ignore": "consent"}, {"group": "patient", "ignore": "consent"}
    found = [published(tmp_path / "a.csv", ["patient", "consent"], rows, **one) for one in options]
    assert [one is not None for one in found] == [False, False, False, True]
