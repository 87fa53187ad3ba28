"""Columns that are not what they seem get the right reading, or a note that names them."""

import numpy as np
import pandas as pd
import pytest

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.schema_file import load_schema, schema_text
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.rows import features, load_table, matrix, open_table
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from p2pnode.sitedata.tables.schema.missing_codes import find_codes
from p2pnode.sitedata.tables.schema.sharing import exceptions
from tests.raising import raises

pytestmark = pytest.mark.long


N = 200
rng = np.random.default_rng(0)
AGE, ILL, MASS = rng.integers(20, 90, N), rng.integers(0, 2, N), rng.normal(75, 9, N).round(1)
COIN, SCALE = rng.integers(0, 2, N), rng.integers(1, 6, N)
LONG = rng.choice(10**7, N, replace=False)


def among(usual, *odd):
    return [*odd, *np.resize(usual, N)[len(odd) :].tolist()]


class Tables:
    def __init__(self, folder):
        self.folder = folder

    def write(self, name, columns):
        pd.DataFrame({"age": AGE, "ill": ILL, **columns}).to_csv(self.folder / name, index=False)
        return self.folder / name

    def infer(self, *tables, target="ill", **hints):
        self.paths = [self.write(f"{i}.csv", columns) for i, columns in enumerate(tables)]
        self.schema, notes = infer_schema(self.paths, Hints(target, **hints))
        self.columns = {column.name: column for column in self.schema.columns}
        self.notes = "\n".join([*notes, *(note for path in self.paths for note in self.load(path).notes)])
        (self.folder / "s.toml").write_text(schema_text(self.schema))
        assert load_schema(self.folder / "s.toml") == self.schema
        return self

    def load(self, path, test=None):
        return load_table(self.schema, path, test, None)

    def read(self, name):
        return matrix(open_table(self.paths[0], self.schema, None), (self.columns[name],))[:, 0]


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


def test_ordinary_columns_get_no_note(tables):
    year, income = 2020 - AGE, np.random.default_rng(1).lognormal(10.5, 0.6, N).round()
    plain = {
        "mass": MASS,
        "born": year,
        "decade": AGE // 10 * 10,
        "income": income,
        "smokes": COIN,
        "sign": ILL[::-1] * 2 - 1,
    }
    found = tables.infer(plain | {"marker": (MASS + 9 * ILL).round(1), "city": among(["Bern", "Genf", "Chur"])})
    assert (found.notes, len(found.columns), found.schema.group) == ("", 9, None)


@pytest.mark.parametrize("hints", [{}, {"categories": ["x"]}, {"target": "x"}])
@pytest.mark.parametrize(
    "secrets",
    [
        ["Jane Secret"] * 4,
        ["Secret refused", "Secret called", "word Secret " * 30],
        ["ask Dr. Secret"] * 9,
        ["Secret@example.org"] * 9,
        ["consent via Maria Secret"] * 9,
        ["Jane Secret called"] * 9,
    ],
)
def test_rare_or_personal_values_enter_no_schema(tables, secrets, hints):
    found = tables.infer({"x": among(["fine", "poor"], *secrets)}, **hints)
    assert "Secret" not in schema_text(found.schema)
    assert found.columns.get("x", found.schema.target).classes == ("fine", "poor", "(other)")


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("x", among([""], "Secret refused", "son Secret called", "HIV", "moved")),
        ("x", among([""], "Secret " * 50, "called twice")),
        ("x", among(["Ann Secret", "Bob Miller", "Cem Yilmaz", "Dora Novak", "E. Rossi"])),
        ("x", among(["Secret, C.", "Rossi G.", "O'Neil, TJ", "NOVAK, DORA", "Jan de Vries", "Other"])),
        ("If other, specify", among(["Secret", "declined", ""])),
        ("surgeon", among(["Secret", "Other Secret"])),
        ("Last Name", among([f"Secret{i}" for i in range(20)])),
    ],
)
def test_free_text_and_names_are_left_out(tables, name, cells):
    found = tables.infer({name: cells})
    assert ([*found.columns], f"left out {name!r}" in found.notes) == (["age"], True)


def test_value_counts_by_patients_and_not_by_rows(tables):
    visits = {"patient": np.arange(N) // 10, "job": among(["clerk", "baker"], *["mayor"] * 10)}
    assert tables.infer(visits).columns["job"].classes == ("baker", "clerk", "(other)")
    with raises("schema.no-shareable-values", match="column 'patient'"):
        tables.infer(visits | {"patient": [f"p{i // 10}" for i in range(N)]}, categories=["patient"])


def test_given_schema_that_shows_a_rare_value_gets_a_note(tables):
    path = tables.write("a.csv", {"x": among(["fine"], "Jane")})
    schema = DataSchema(columns=(Column(name="x", categories=("fine", "Jane", "unseen")),), target=Column(name="age"))
    (note,) = exceptions(schema, [open_table(path, schema, None)])
    assert "shows 'Jane' to all members" in note


def test_other_takes_rare_values_but_not_another_spelling_of_all(tables):
    found = tables.infer({"sex": among(["female", "male"], "mael")})
    assert found.read("sex")[:3].tolist() == [2, 1, 0]
    with raises("table.no-known-category", match="column 'sex'.*'w', 'm'.*'female', 'male'"):
        found.load(tables.write("b.csv", {"sex": among(["w", "m"])}))


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("rownames", range(1, N + 1)),
        ("X", np.delete(np.arange(500, 500 + N + 20), np.arange(0, 200, 10))),
        ("ref", np.argsort(LONG)),
        ("mrn", LONG),
        ("reach", LONG * 800 + 2 * 10**9),
        ("seen", 20200101 + AGE % 28 + 100 * SCALE),
        ("zip_code", 8000 + AGE),
        ("RANDDT", 21000 + 9 * AGE),
        ("entry", (159000 + 9 * AGE) * 86400),
    ],
)
def test_counters_identifiers_and_dates_of_digits_are_left_out(tables, name, cells):
    found = tables.infer({name: cells})
    assert ([*found.columns], f"left out {name!r}" in found.notes) == (["age"], True)


@pytest.mark.parametrize(
    ("cells", "words"),
    [
        (LONG, "an identifier"),
        ([f"{age:03}" for age in AGE[::-1]], "a code"),
        (21000 + 9 * AGE, "a date"),
        (43000.25 + 9 * AGE, "a date"),
        (SCALE, "--categories"),
        (np.arange(N) // 4 + 1, "--group"),
    ],
)
def test_numbers_that_may_be_no_quantity_get_a_note(tables, cells, words):
    notes = tables.infer({"x": cells}).notes
    assert ("'x'" in notes, words in notes) == (True, True)


@pytest.mark.parametrize(
    ("cells", "sure", "doubtful"),
    [
        (among(MASS, 999), [999], []),
        (among(MASS, -999, -99, 999.9, 999.9), [-999, -99, 999.9], []),
        (among(AGE, -1, -1, -1), [-1], []),
        (among(SCALE, 8, 9, 9), [8, 9], []),
        (among(COIN, 99), [99], []),
        (among(COIN, -9, -9, -8), [-9, -8], []),
        (among(LONG, -9, -9, -9), [-9], []),
        (among(AGE, *[99] * 30), [], [99]),
        (among(MASS, 0), [], [0]),
        (among(COIN, *[-1] * 9), [], [-1]),
        (among(range(100)), [], []),
        (among(range(1, 10)), [], []),
        (among(range(-2, 3)), [], []),
        (among(range(-1, 2)), [], []),
        (among(range(88, 100), *[99] * 20), [], []),
    ],
)
def test_codes_for_missing_values_are_told_from_true_extremes(cells, sure, doubtful):
    assert find_codes(np.array(cells, float)) == (sure, doubtful)


def test_missing_values_become_empty_and_get_an_indicator(tables):
    found = tables.infer({"mass": among(MASS, -999, "not done", ""), "ill": among(ILL, 0, 0, 0, 9, 9, 9, "unknown")})
    rows = matrix(open_table(found.paths[0], found.schema, None), found.schema.columns)
    inputs = features(rows, found.schema, Scaler((0.0, 0.0), (100.0, 100.0)))
    np.testing.assert_allclose(inputs[:4, 1:], [[0, 1]] * 3 + [[MASS[3] / 100, 0]])
    assert found.schema.target.classes == ("0", "1")
    assert "column 'mass': took '-999', 'not done' for a missing value" in found.notes


def test_none_among_counts_and_empty_flags_are_zero(tables):
    found = tables.infer({"vessels": among(["None", 1, 2, 3]), "diabetes": among([1, ""]), "stent": among(["x", ""])})
    assert (found.read("vessels")[:4].tolist(), found.read("diabetes")[:2].tolist()) == ([0, 1, 2, 3], [1, 0])
    assert found.columns["stent"].categories == ("x",)


def test_missing_codes_of_stata_and_sas_are_missing(tables):
    found = tables.infer({"mass": among(MASS, ".a", ".B", "._")})
    assert np.isnan(found.read("mass")[:4]).tolist() == [True, True, True, False]


def test_a_few_names_are_left_out_or_get_a_note(tables):
    names = among(["Anna Weber", "Mohammed Khan", "Alfred Chen"])
    found = tables.infer({"mass": among(MASS), "seen_by": names, "lead": names})
    assert "seen_by" not in found.columns
    assert "column 'lead': all members will see its values" in found.notes


@pytest.mark.parametrize(
    "labels",
    [
        ["Never Smoked", "Current Smoker"],
        ["Private Insurance", "Self Pay", "Medicare Advantage", "Workers Compensation", "Not Insured"],
        ["Single", "Married", "Divorced", "Widowed", "Separated"],
        ["Vitamin D", "Hepatitis B"],
        ["Epstein Barr virus", "sent to Nursing Home", "Black or African American", "Head and Neck Tumour"],
    ],
)
def test_capitalised_labels_are_no_names(tables, labels):
    found = tables.infer({"x": among(labels)})
    assert (found.notes, {*found.columns["x"].classes}) == ("", {*labels})


@pytest.mark.parametrize(
    "sites", [[["Meyer", "Patel"], ["Dubois", "Moreau"]], [["Meyer", "Patel", "Dubois", "McKay", "Rossi"]]]
)
def test_surnames_get_a_note_if_there_are_several_or_each_site_has_its_own(tables, sites):
    assert "may be people's names" in tables.infer(*({"x": among(names)} for names in sites)).notes


@pytest.mark.parametrize(
    ("cells", "options"),
    [
        (["1", "2", "3", "1,2", "1,3", "2,3"], True),
        (["1", "2", "1,2"], True),
        ([*range(1, 9)] * 12 + ["2,3"], False),
        (["1", "1,5", "2", "2,5", "5"], False),
        (["0,7", "0,8", "0,9", "1", "1,2"], False),
        (["1", "1,1", "1,2", "2", "2,1"], False),
    ],
)
def test_ticked_options_are_told_from_decimals(tables, cells, options):
    found = tables.infer({"x": among(cells)})
    assert (len(found.columns["x"].categories), "ticked options" in found.notes) == (options * len(cells), options)


def test_missing_codes_of_spss_and_redcap_are_missing(tables):
    found = tables.infer({"mass": among(MASS, "#NULL!", "NASK")})
    assert np.isnan(found.read("mass")[:3]).tolist() == [True, True, False]


def test_none_among_measurements_is_missing(tables):
    found = tables.infer({"mass": among(MASS, "None")})
    assert np.isnan(found.read("mass")[0])
    assert 'zero = ["None"]' in found.notes


def test_codes_with_letters_are_categories(tables):
    assert tables.infer({"stage": among([1, 2, 3, 4, "4a"])}).columns["stage"].categories == ("1", "2", "3", "4", "4a")
    with raises("table.not-a-number", match="--categories 'stage'"):
        tables.infer({"stage": among([1, 2, 3, 4], "4a")})


@pytest.mark.parametrize(
    ("name", "one", "other", "words"),
    [
        ("x", COIN, COIN + 1, "recode one file"),
        ("x", among([0], 1, 1), among([1], 2, 2), "recode one file"),
        ("x", SCALE, SCALE - 1, "recode one file"),
        ("x", among(["m", "f"]), among(["m", "w"]), "recode one file"),
        ("x", COIN, among([1, ""]), "is 1 or empty in"),
        ("x", MASS, (MASS * 2.2).round(1), "units differ"),
        ("x", ILL | COIN, 1 - (ILL | COIN), "the other way round"),
        ("ill", ILL, ILL + 1, "recode one file"),
    ],
)
def test_codes_that_differ_between_sites_get_a_note(tables, name, one, other, words):
    notes = tables.infer({name: one}, {name: other}).notes
    assert any(f"column {name!r}" in note and words in note for note in notes.splitlines())
    assert "--target" not in notes


def test_site_that_joins_later_learns_of_other_codes_and_of_all_misfits(tables):
    found = tables.infer({"smokes": COIN, "city": among(["Bern", "Chur"]), "mass": MASS})
    later = tables.write("b.csv", {"smokes": COIN + 1, "city": among(["Bern"]), "mass": MASS})
    assert "has '1', '2', but the schema knows the codes '0', '1'" in found.load(later).notes[0]
    with raises("table.missing-column", match=r"column 'smokes'.*\n.*'Genf'.*'Sion'.*\n.*column 'mass'"):
        found.load(tables.write("c.csv", {"city": among(["Genf", "Sion"])}))


@pytest.mark.parametrize(
    ("cells", "target"),
    [
        (np.where(ILL, among(["heart", "cancer"]), ""), "ill"),
        (np.where(ILL & (SCALE > 2), MASS.astype(str), ""), "ill"),
        (np.where(ILL, "", MASS.astype(str)), "ill"),
        (np.where(ILL & (SCALE > 1), "morgue", among(["home", "ward"])), "ill"),
        (among(ILL, *(1 - ILL[:5])), "ill"),
        (MASS + 50 * ILL, "ill"),
        (np.log(AGE).round(2), "age"),
        (np.where(AGE > 65, "old", "young"), "age"),
    ],
)
def test_column_that_gives_the_target_away_gets_a_note(tables, cells, target):
    assert "column 'x' may give away the target" in tables.infer({"x": cells}, target=target).notes


def test_rare_class_makes_no_column_a_leak(tables):
    assert tables.infer({"ill": np.arange(2000) < 35, "age": np.resize(AGE, 2000)}).notes.count("give away") == 0


def visits(name, identifiers):
    each = {name: identifiers, "age": AGE[:50], "mass": MASS[:50], "ill": ILL[:50]}
    return {**{key: np.tile(cells, 4) for key, cells in each.items()}, "visit": np.arange(N) // 50}


@pytest.mark.parametrize(
    ("name", "identifiers"), [("patient_id", range(50)), ("who", range(50)), ("key", [f"k{i}" for i in LONG[:50]])]
)
def test_rows_of_a_patient_stay_on_one_side(tables, name, identifiers):
    found = tables.infer(visits(name, identifiers))
    table = found.load(found.paths[0])
    assert (found.schema.group, name in found.columns) == (name, False)
    assert 20 < len(table.test) < 80
    assert not {*map(tuple, table.train[:, :2])} & {*map(tuple, table.test[:, :2])}
    assert set(np.unique(table.patients, return_counts=True)[1]) == {4}


def test_names_that_repeat_with_an_age_are_patients_and_no_categories(tables):
    found = tables.infer({"x": [f"secret {i % 15}" for i in range(N)], "age": np.resize(AGE[:15], N)})
    assert (found.schema.group, [*found.columns]) == ("x", ["age"])


def test_patients_on_both_sides_get_a_note(tables):
    columns = visits("patient_id", range(50))
    assert 'write group = "patient_id"' in tables.infer(columns, group="none").notes
    found = tables.infer(columns, ignore=["patient_id"])
    later = tables.write("b.csv", columns | {"visit": columns["visit"] + 4})
    assert "50 of its patients in 'patient_id' are also in" in found.load(found.paths[0], later).notes[-1]
    copies = {"age": np.tile(AGE[:50], 4), "mass": np.tile(MASS[:50], 4), "ill": np.tile(ILL[:50], 4)}
    assert "150 rows repeat other rows" in tables.infer(copies, group="none").notes


def test_schema_of_the_first_version_keeps_its_mlp(tmp_path):
    text = 'model = "mlp"\n[target]\nname = "y"\n[[columns]]\nname = "x"\n'
    for version, hidden in ((1, ()), (2, (64, 64))):
        (tmp_path / "s").write_text(f"version = {version}\n{text}")
        schema = load_schema(tmp_path / "s")
        (tmp_path / "again").write_text(schema_text(schema))
        assert (schema.hidden, schema.version, load_schema(tmp_path / "again")) == (hidden, version, schema)


@pytest.mark.parametrize("limit", ["<0.5", ">= 200", "≤.1"])
def test_limit_of_measurement_is_not_advised_to_be_missing(tables, limit):
    with raises("table.not-a-number", match=f"row 2, column 'x'.*replace a limit such as '{limit}'") as error:
        tables.infer({"x": among(MASS, limit, "n.b.")})
    assert "`missing`" not in str(error.value)
    assert "n.b." not in str(error.value)


def test_refusal_names_the_other_texts_among_numbers(tables):
    with raises("table.not-a-number", match=r"'clotted'.*'<0\.5', 'lost'.*empty the other cells"):
        tables.infer({"x": among(MASS, "clotted", "<0.5", "lost")})


def test_true_differs_from_empty(tables):
    tables.infer({"x": among(["true", "", ""])})
    schema = tables.schema.model_copy(update={"columns": (tables.columns["x"],)})
    inputs = features(tables.read("x")[:3, None], schema, Scaler(centre=(), scale=()))
    assert inputs.tolist() == [[1], [0], [0]]


def test_patients_without_any_exposure_are_no_copies(tables):
    random = np.random.default_rng(1)
    is_exposed = random.random(len(ILL)) < 0.6
    columns = {name: random.gamma(2, 10, len(ILL)).round(1) * is_exposed for name in ("packs", "years", "daily")}
    assert "repeat other rows" not in tables.infer(columns | {"ill": ILL}).notes
