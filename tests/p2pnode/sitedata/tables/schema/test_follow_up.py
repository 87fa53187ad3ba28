"""Tables that a Cox model can read, but would misunderstand."""

import numpy as np
import pandas as pd
import pytest

from p2pnode.sitedata.tables.rows import load_table
from p2pnode.sitedata.tables.schema.follow_up import may_be_entry
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from tests.clinical_tables import survival
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.fixture
def notes(tmp_path):
    def of(*tables, target="died", **hints):
        paths = [tmp_path / f"{site}.csv" for site in range(len(tables))]
        for table, path in zip(tables, paths, strict=True):
            table.to_csv(path, index=False)
        schema, found = infer_schema(paths, Hints(target, time="months", **hints))
        return " ".join([*found, *(note for path in paths for note in load_table(schema, path, None, None).notes)])

    return of


def test_usual_tables_get_no_note(notes):
    assert not notes(survival(0), survival(1))
    assert not notes(survival(0).assign(months=lambda rows: rows.months * 1000))  # each age is below each time


@pytest.mark.parametrize("ignore", [(), ("start",)])
def test_follow_up_in_intervals_is_refused_but_two_eyes_are_not(notes, ignore):
    table = survival().assign(patient=np.arange(1000, 1160), start=0)
    later = table.assign(start=table.months, months=table.months + 1 + table.index % 7)
    with raises("table.interval-rows", match="'start' to 'months'"):
        notes(pd.concat([later, table.assign(died=0)]), group="patient", ignore=ignore)
    assert "interval" not in notes(pd.concat([later.assign(start=0), table]), group="patient", ignore=ignore)


@pytest.mark.parametrize(
    "other",
    [
        lambda months, rng: months * 30.4,
        lambda months, rng: np.minimum(months, np.ceil(rng.exponential(8, len(months)))),
        lambda months, rng: months * rng.uniform(0.1, 0.9, len(months)),
    ],
    ids=["days", "progression", "entry"],
)
def test_another_time_among_the_features_is_pointed_out(notes, other):
    table = survival()
    assert "add --ignore 'x'" in notes(table.assign(x=other(table.months, np.random.default_rng(0)).round(1)))


def registry(rng, rows=400, entries=24):
    """Patients are seen only if they live until their entry, which has no effect on the hazard."""
    entry = rng.uniform(0, entries, 3 * rows).round(1)
    death, end = rng.exponential(30, 3 * rows), entry + rng.uniform(24, 120, 3 * rows)
    table = pd.DataFrame({"x": entry, "months": np.minimum(death, end).round(1), "died": (death <= end) * 1})
    return table.query("months > x")[:rows].assign(age=rng.integers(40, 90, rows))


@pytest.mark.parametrize("hints", [{}, {"ignore": ["x"]}])
def test_time_of_entry_gets_one_note_whether_or_not_it_is_a_feature(notes, hints):
    found = notes(registry(np.random.default_rng(0)), **hints)
    assert found.count("column 'x'") == found.count("may be a time of entry") == 1
    assert ("--ignore" in found) == (not hints)


def test_site_notes_a_time_of_entry_that_the_founders_table_lacks(tmp_path):
    table = registry(np.random.default_rng(0))
    table.drop(columns="x").to_csv(founders := tmp_path / "a.csv", index=False)
    table.to_csv(own := tmp_path / "b.csv", index=False)
    schema, _ = infer_schema([founders], Hints("died", time="months"))
    assert "column 'x' stays within the follow-up time 'months'" in " ".join(load_table(schema, own, None, None).notes)


def test_time_of_another_event_gets_no_note_once_it_is_ignored(notes):
    table = survival()
    relapse = np.minimum(table.months, np.ceil(np.random.default_rng(0).exponential(8, len(table))))
    assert not notes(table.assign(x=relapse), ignore=["x"])


def test_search_finds_times_of_entry_and_takes_few_measurements_for_one():
    rng, missed, false = np.random.default_rng(0), 0, 0
    for _ in range(100):
        table = registry(rng, entries=rng.choice([12, 24, 60]))
        missed += not may_be_entry("x", table.x.to_numpy(), table.months.to_numpy(), 10)
        risk, size = rng.normal(size=400), rng.choice([1, 30, 365])
        times = np.ceil(size * np.minimum(rng.exponential(3 / np.exp(0.7 * risk)), rng.uniform(1, 8, 400)))
        measurements = 60 + 10 * risk, 25 - 4 * risk, np.exp(-risk), (risk < 0) * 1.0, (2 - risk).round().clip(0, 4)
        false += sum(may_be_entry("x", cells, times, 10) for cells in measurements)
    assert missed == 0
    assert false <= 2


@pytest.mark.parametrize(
    ("name", "is_entry"), [("tstart", True), ("Months to enrolment", True), ("age_at_entry", False), ("x", False)]
)
def test_name_reveals_a_time_of_entry_in_a_small_table(name, is_entry):
    assert may_be_entry(name, np.arange(20.0), np.arange(20.0) + 100, 5) == is_entry


def test_code_that_may_mean_unknown_is_pointed_out_but_a_second_cause_is_not(notes):
    table = survival()
    table.loc[:9, "died"] = 9
    assert "rows with '9' count as censored" in notes(table, target="died=1")
    assert not notes(table, target="died>0")
    assert not notes(table.replace({"died": {9: 2}}), target="died=1")


def test_site_without_an_event_is_pointed_out(notes):
    assert "1.csv: no row ends in the event '1'" in notes(survival(0), survival(1).assign(died=0))
