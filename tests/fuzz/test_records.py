"""A record with extreme values in valid JSON is refused, or shown with figures that are possible.

Mutated bytes seldom stay valid JSON, so `test_fuzz.py` rarely reaches the code behind these readers.
"""

import copy
import json
import random

import pytest

from p2pnode.errors import ConfigError
from p2pnode.export import contribution_words
from p2pnode.export.contributions import Contributions
from tests.fuzz import cohorts
from tests.p2pnode.export import test_contributions

pytestmark = pytest.mark.long


EXTREMES = {
    int: [0, 1, 2, 3, -1, 10**4, 2**63 - 1, 2**64 - 1, 10**400, None],
    float: [0.0, 1.0, -1.0, 5e-324, 1e-9, 1e30, 2e30, -2e30, 1e308, None],
    str: ["", "a", "step", "ff" * 16, "00" * 16, "\x1b[2J", "\ud800", None],
    bool: [False, True],
    list: [[], [0], [0, 0], [1, 2, 3], None],
}


def places(value):
    """Yields each container in a JSON value with each of its keys."""
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield value, key
        yield from places(value[key])


def accepted(read, record, file):
    """Yields what the reader returns for variants of the record, each with a few other values or names."""
    for seed in range(300):
        draw, variant = random.Random(seed), json.loads(json.dumps(record))
        for container, key in draw.sample(list(places(variant)), draw.randint(1, 2)):
            if isinstance(container[key], dict):
                container[key] |= {draw.choice(EXTREMES[str][:-1]): {}}
            else:
                container[key] = copy.copy(draw.choice(EXTREMES[type(container[key])]))
        file.write_text(json.dumps(variant))
        try:
            yield read(file)
        except ConfigError:
            continue


def test_counts_of_an_accepted_cohort_add_up_to_its_rows(tmp_path):
    tables = list(accepted(cohorts.read_cohort, cohorts.RECORD, tmp_path / "cohort.json"))
    assert len(tables) > 50
    for site, _, total in tables:
        assert total["rows"] == 2 * site["rows"]
        for column in (total["columns"]["ward"], total["columns"]["ill"]):
            assert sum(column["counts"].values()) + column["empty"] == total["rows"]


def test_shares_of_an_accepted_record_of_contributions_are_possible(tmp_path):
    records = [one.as_json() for one in accepted(Contributions.load, test_contributions.RECORD, tmp_path / "record")]
    assert len(records) > 30
    for record in records:
        assert all(0 <= (part["share"] or 0) <= 1 for part in record["members"].values())
        assert (record["covered"] or 0) <= record["rounds"]
        words = contribution_words.after_verification(record) + contribution_words.for_the_report(record)
        assert words.replace("\n", "").isprintable()
