import pytest

from p2pnode.sitedata.evaluation.comparison import compare
from p2pnode.sitedata.site import Counts, SiteData
from tests.loopback import LogBook, found_network


@pytest.mark.parametrize("privacy", [None, 4.0])
def test_log_of_a_private_run_has_no_figure_of_the_model_without_noise(tmp_path, privacy):
    genesis, (home,) = found_network(tmp_path, 1, training={"task": "digits", "privacy": privacy})
    site = SiteData(home, genesis, Counts(4, 2, 2), "")
    site.compare = lambda: compare([0, 0], [0, 1], [0, 1])
    assert site.conclude(log := LogBook())["comparison"].overall.alone == 0.5
    assert ("50.0%" in str(log.events)) == (privacy is None)
