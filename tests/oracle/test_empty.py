"""A sample of `scripts/soak scripts --empty`."""

import pytest

from tests.oracle.empty import Case, judge
from tests.oracle.verdicts import EQUAL, WEIGHED

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(
    ("parts", "kind"),
    [
        (("2 shards", "only the head trains", "written head"), WEIGHED),
        (("2 shards", "pruned layers", "personal layer", "restart"), WEIGHED),
        (("attach", "parameter of shape (3, 0)", "SGD for all that has elements"), EQUAL),
        (("fit", "pruned layers", "BatchNorm without channels", "restart"), WEIGHED),
        (("fit", "pruned layers", "privacy"), EQUAL),
        (("fit", "pruned layers", "asynchronous recipe", "overlap", "personal layer", "restart"), EQUAL),
    ],
    ids=lambda each: " + ".join(each) if isinstance(each, tuple) else "",
)
def test_empty_tensors_and_shards_change_no_weight(in_memory, parts, kind):
    verdict = judge(Case(0, parts))
    assert verdict.kind == kind, verdict.details
