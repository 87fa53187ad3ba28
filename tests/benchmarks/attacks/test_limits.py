import pytest

from benchmarks.attacks.limits import BEFORE, LIMITS
from p2pnode.aggregation import RULES

pytestmark = pytest.mark.long


def test_no_rule_beats_a_proven_limit(bench):
    rows = bench("limits")
    assert {(row["rule"], row["limit"]) for row in rows} == {
        (rule, name) for rule in (*RULES, *BEFORE) for name in LIMITS
    }
    assert [row for row in rows if row["beaten"]] == []
    assert min(row["least"] for row in rows) < 1.001, "the limits are as high as they can be"
