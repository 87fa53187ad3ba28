"""A trainer's criteria for its best model become options of `attach`. These tests need no trainer's library."""

import pytest

from p2pnode.integrations.options import BestModelOption, Run

KEEPS = BestModelOption("checkpoint", "accuracy", higher=True)
STOPS = BestModelOption("early stopping", "loss", higher=False, patience=30)


@pytest.mark.parametrize(
    ("criteria", "given", "keep_best", "patience"),
    [
        ([KEEPS], {}, True, None),
        ([STOPS, STOPS._replace(patience=20), STOPS._replace(patience=0)], {}, False, 20),
        ([KEEPS._replace(asks=False), STOPS._replace(metric=None)], {}, False, None),
        ([KEEPS, STOPS], {"keep_best": False, "patience": 50}, False, 50),
    ],
    ids=["best model", "shortest known patience", "criteria that cannot count", "the user's own options"],
)
def test_new_network_is_asked_to_follow_the_criteria(criteria, given, keep_best, patience):
    assert Run(criteria, None, given).options == {"evaluate": None, "keep_best": keep_best, "patience": patience}
