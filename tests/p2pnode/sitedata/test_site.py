import numpy as np
import pytest

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.sitedata.evaluation.comparison import compare
from p2pnode.sitedata.site import Counts, SiteData
from p2pnode.sitedata.spot_check import keep_split
from tests.loopback import LogBook, found_network
from tests.raising import raises


@pytest.mark.parametrize("privacy", [None, 4.0])
def test_log_of_a_private_run_has_no_figure_of_the_model_without_noise(tmp_path, privacy):
    genesis, (home,) = found_network(tmp_path, 1, training={"task": "digits", "privacy": privacy})
    site = SiteData(home, genesis, Counts(4, 2, 2), "")
    site.compare = lambda: compare([0, 0], [0, 1], [0, 1])
    assert site.conclude(log := LogBook())["comparison"].overall.alone == 0.5
    assert ("50.0%" in str(log.events)) == (privacy is None)


def test_restart_is_refused_if_a_trained_row_may_now_be_a_test_row(tmp_path):
    """Each start adds, drops, moves or edits patients. An edited patient has another mark."""
    refused = 0
    for seed in range(60):
        random, home, seen = np.random.default_rng(seed), Home(tmp_path), set()
        marks, tests = dict(enumerate(range(12))), set(range(3))
        for start in range(4):
            patient, change = random.choice([*marks]), random.integers(4) if start else None
            if change == 0:
                marks[patient := 100 + start] = patient
            elif change == 1:
                del marks[patient]
            elif change == 2:
                marks[patient] += 1000
            if start and random.random() < 0.5:
                tests ^= {patient}
            parts = [[mark for one, mark in marks.items() if (one in tests) == side] for side in (False, True)]
            split = [np.array(part, np.uint64) for part in parts]
            try:
                keep_split(home, "ab", len(parts[0]), str(parts[0]), split, has_trained=start > 0)
            except ConfigError:
                assert not seen <= {*marks} - tests or any(marks[one] >= 1000 for one in seen), seed
                refused += 1
                break
            assert not seen & tests & {*marks}, seed
            seen |= {*marks} - tests
    assert 10 < refused < 50


def test_data_without_marks_may_grow_but_not_be_drawn_anew(tmp_path):
    for samples, digest, has_trained in (80, "a", False), (80, "b", False), (80, "b", True), (90, "c", True):
        keep_split(Home(tmp_path), "ab", samples, digest, None, has_trained=has_trained)
    with raises("data.split-changed"):
        keep_split(Home(tmp_path), "ab", 90, "d", None, has_trained=True)
