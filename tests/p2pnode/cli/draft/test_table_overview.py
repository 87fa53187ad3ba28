"""A command names the columns with missing values, and prints each note on them once for all tables."""

from pathlib import Path

import numpy as np
import pytest

from p2pnode.config.data_schema import Column
from p2pnode.sitedata.tables import missing_values

pytestmark = pytest.mark.long


ROWS = 200


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, **columns):
    rng = np.random.default_rng(ord(name))
    columns = {"mass": rng.normal(70, 9, ROWS).round(1), **columns, "ill": rng.integers(0, 2, ROWS)}
    lines = [columns, *zip(*columns.values(), strict=True)]
    Path(f"{name}.csv").write_text("".join(",".join(map(str, line)) + "\n" for line in lines))
    return f"{name}.csv"


def measured(mean=240, *, but=0, code=""):
    values = np.random.default_rng(but).normal(mean, mean / 5, ROWS).round(1).tolist()
    return [code] * but + values[but:]


def notes(outcome):
    code, _, err = outcome
    assert code == 0, err
    return [line.removeprefix("note ") for line in err.splitlines() if line.startswith("note ")]


def test_file_with_only_zeros_gets_the_note_on_codes_and_none_on_units(call):
    files = write("a", fat=measured()), write("b", fat=[0] * ROWS), write("c", fat=measured(but=40, code=0))
    for given, named in ((files, "b.csv, c.csv"), (files[:2], "b.csv")):
        (note,) = (one for one in notes(call("schema", *given, "--target=ill")) if "--confirm fat" not in one)
        assert note.startswith(f"{named}: 0 lies far from the other values of 'fat'")


def test_code_does_not_hide_another_unit(call):
    files = write("a", fat=measured()), write("b", fat=measured(6, but=40, code=0))
    assert any("units differ" in note for note in notes(call("schema", *files, "--target=ill")))


def test_empty_columns_get_one_note_until_the_owners_schema_has_decided(call):
    files = write("a", fat=measured(but=150), salt=measured()), write("b", fat=measured(but=9), salt=measured(but=120))
    inferred = call("schema", *files, "--target=ill")
    expected = "a.csv, b.csv: most cells are empty in 'fat', 'salt', each in at least one of these files"
    assert notes(inferred) == [expected]

    sites = "--address=a=127.0.0.1:7001", "--address=b=127.0.0.1:7002", "--table=a.csv", "--table=b.csv"

    def init(schema, folder):
        Path("schema.toml").write_text(schema)
        return call("init", folder, *sites, "--schema=schema.toml")

    decided = init(inferred[1], "decided")
    assert not [note for note in notes(decided) if "empty" in note]
    assert "129 empty cells: 120 in 'salt', 9 in 'fat'" in decided[2]
    assert expected in notes(init(inferred[1].replace("\nindicator = true", ""), "undecided"))


def test_equal_notes_of_several_files_are_one(call):
    files = [write(name) for name in "ab"]
    for file in files:
        Path(file).write_text(Path(file).read_text() + "70.5,\n")
    assert notes(call("schema", *files, "--target=ill")) == ["a.csv, b.csv: left out for lack of a target: row 202"]


@pytest.mark.parametrize(
    ("name", "rows", "listed", "doubted"),
    [
        ("vessels", (100, 50, 30, 20), True, False),
        ("vessels", (100, 50, 30, 20), False, True),
        ("vessels", (50, 100, 30, 20), True, True),
        ("region", (100, 50, 30, 20), True, True),
    ],
)
def test_count_is_not_doubted_once_the_owner_has_listed_the_codes(call, name, rows, listed, doubted):
    file = write("a", pain=np.arange(ROWS) % 2, **{name: np.repeat(range(4), rows)})
    found = notes(call("schema", file, "--target=ill", *["--categories=pain"] * listed))
    assert any(f"{name!r} count as quantities" in note for note in found) is doubted


def test_prediction_names_the_empty_columns_for_which_the_model_is_not_prepared():
    columns = [Column(name="marked", indicator=True), Column(name="plain"), Column(name="lost", indicator=True)]
    rows = np.array([[np.nan, 1, np.nan], [1, np.nan, np.nan], [1, 1, np.nan]])
    lost, plain = missing_values.of_prediction(columns, rows, np.array([2, 3, 4]))
    assert lost.startswith("all cells are empty in 'lost',")
    assert plain.startswith("filled in empty cells of 'plain': row 3.")
    assert missing_values.summary(columns, rows) == "5 empty cells: 3 in 'lost', 1 in 'marked', 1 in 'plain'"
