"""Tables of frequencies and matched studies get a note, and tables that only resemble them get none."""

import numpy as np
import pandas as pd
import pytest

from p2pnode.sitedata.tables.rows import load_table
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from tests.study_designs import EXPECTED, design_notes, search, verdict


@pytest.fixture
def path(tmp_path):
    return tmp_path / "site.csv"


def registry(*levels, count="k"):
    table = pd.DataFrame([*np.ndindex(*levels, 2)], columns=[*"abc"[: len(levels)], "y"])
    return table.assign(**{count: np.random.default_rng(0).integers(5, 300, len(table))})


def sets_of(size, sets=60):
    rng, (of_rows, member) = np.random.default_rng(0), np.divmod(np.arange(size * sets), size)
    return pd.DataFrame({"k": of_rows + 1, "exposed": rng.integers(2, size=len(member)), "y": 1 * (member == 0)})


@pytest.mark.parametrize(
    "seeds", [range(3), pytest.param(range(3, 25), marks=pytest.mark.nightly)], ids=["few", "many"]
)
@pytest.mark.parametrize("design", EXPECTED, ids=lambda design: design.__name__)
def test_seeded_search_finds_no_miss_and_no_false_note(path, design, seeds):
    found = search(design, seeds, path)
    assert found.keys() - {"refused"} == {EXPECTED[design]}
    assert found["refused"] <= 1


def test_following_the_remedy_for_frequencies_leaves_no_note(path):
    table = registry(6, 2)
    (note,) = design_notes(path, table)
    assert note.startswith(f"{path}: ")
    assert "counts each row as one person" in note
    assert "repeat each row as often as 'k' says" in note
    table.loc[table.index.repeat(table.k)].drop(columns="k").to_csv(path, index=False)
    assert not load_table(infer_schema([path], Hints("y"))[0], path, None, None).notes


@pytest.mark.parametrize("levels", [(2, 2, 2), (40,)], ids=["too small to tell", "also like pairs"])
def test_name_of_the_count_decides_only_where_the_rows_cannot(path, levels):
    assert verdict(path, registry(*levels, count="Freq")) == "frequencies Freq"
    assert verdict(path, registry(*levels)) != "frequencies k"


@pytest.mark.parametrize(
    "change",
    [
        lambda k: k + 0.5,
        lambda k: k - 100,
        lambda k: k.index + 1,
        lambda k: k.index // 4 * 7,
        lambda k: k.map("K{}".format),
    ],
    ids=["fractions", "negative", "row number", "same for both outcomes", "text"],
)
def test_column_that_cannot_count_people_is_no_frequency(path, change):
    table = registry(6, 4)
    assert verdict(path, table.assign(k=change(table.k)), ignore=["k"]) == "none"


def test_frequencies_are_found_beside_percentages_and_among_many_rows(path):
    table = registry(6, 4)
    assert verdict(path, table.assign(share=table.k / table.groupby(["a", "b"]).k.transform("sum"))) == "frequencies k"
    assert verdict(path, registry(40, 30, 20)) == "frequencies k"


@pytest.mark.parametrize("hints", [{}, {"group": "k"}, {"group": "none"}, {"ignore": ["k"]}], ids=str)
@pytest.mark.parametrize("size", [2, 4])
def test_matched_sets_are_named_whatever_the_role_of_their_identifier(path, size, hints):
    (note,) = design_notes(path, sets_of(size), **hints)
    assert "a value of 'k' have exactly one case" in note
    assert "nearer to 1" in note


def test_term_for_each_set_is_said_to_exaggerate(path):
    (note,) = design_notes(path, sets_of(5, 30), categories=["k"], group="none")
    assert "further from 1" in note


def test_few_pairs_or_a_minority_of_pairs_are_no_matched_study(path):
    assert verdict(path, sets_of(2, 12)) == "none"
    singles = sets_of(2).assign(k=np.arange(100, 220))
    assert verdict(path, pd.concat([sets_of(2, 100), singles])) == "none"


def test_only_the_site_with_the_design_gets_the_note(path, tmp_path):
    cohort, other = sets_of(2).assign(y=np.random.default_rng(1).integers(2, size=120)), tmp_path / "other.csv"
    cohort.to_csv(other, index=False)
    sets_of(2).to_csv(path, index=False)
    schema = infer_schema([other], Hints("y", ignore=["k"], group="none"))[0]
    assert "matched" in " ".join(load_table(schema, path, None, None).notes)
    assert not load_table(schema, other, None, None).notes
    assert not load_table(schema.with_model("mlp"), path, None, None).notes  # It prints no odds ratios.
