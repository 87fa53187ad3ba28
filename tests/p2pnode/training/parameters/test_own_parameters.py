import numpy as np
import pytest

from p2pnode.training.parameters.own_parameters import dropped_changes


@pytest.mark.parametrize("rule", [np.median, np.mean])
@pytest.mark.parametrize("shared", [False, True])
def test_warns_only_of_rows_that_one_site_trains_and_the_rule_drops(rule, shared):
    rng = np.random.default_rng(0)
    changes = rng.standard_normal((5, 200), np.float32)
    changes[:, 100:] *= shared or np.arange(100) // 20 == np.arange(5)[:, None]
    rows = rng.standard_normal(200, np.float32) + changes
    text = dropped_changes({"linear": 100, "embedding": 100}, list(rows), 2, rule(rows, axis=0))
    assert (
        ("100% of this site's changes to embedding" in (text or "")) == bool(text) == (rule is np.median and not shared)
    )
