"""Tables that a Cox model can read, but would misunderstand."""

import numpy as np
import pandas as pd
import pytest

from p2pnode.sitedata.tables.rows import load_table
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from tests.clinical_tables import survival
from tests.raising import raises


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


def test_column_that_differs_only_between_sites_is_pointed_out(notes):
    assert "'teaching' has one value in each" in notes(survival(0).assign(teaching=0), survival(1).assign(teaching=1))


def test_code_that_may_mean_unknown_is_pointed_out_but_a_second_cause_is_not(notes):
    table = survival()
    table.loc[:9, "died"] = 9
    assert "rows with '9' count as censored" in notes(table, target="died=1")
    assert not notes(table, target="died>0")
    assert not notes(table.replace({"died": {9: 2}}), target="died=1")


def test_site_without_an_event_is_pointed_out(notes):
    assert "1.csv: no row ends in the event '1'" in notes(survival(0), survival(1).assign(died=0))
