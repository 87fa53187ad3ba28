import numpy as np
import pytest

from benchmarks.privacy.private_tables import _run, _split
from p2pnode.cli.draft.data_options import Data

pytestmark = pytest.mark.long


def test_private_network_of_tables_learns_calibrated_risks_with_all_defaults(tmp_path):
    """The noise is secret, so the bounds are many deviations wide."""
    random, files = np.random.default_rng(0), [tmp_path / "a.csv", tmp_path / "b.csv"]
    for file, rows in zip(files, (800, 400), strict=True):
        x = random.normal(size=(rows, 3))
        ill = random.random(rows) < 1 / (1 + np.exp(-2 * x[:, 0] + x[:, 1]))
        np.savetxt(file, np.c_[100 + 30 * x, ill], "%.2f", ",", header="u,v,w,ill", comments="")
    name, value, slope = _run(_split(files, Data(target="ill>0"), 0, tmp_path), 1.0, 0, 0)
    assert (name, value > 0.8, 0.5 < slope < 2) == ("AUC", True, True)
