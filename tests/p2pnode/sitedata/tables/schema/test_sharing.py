import numpy as np

from p2pnode.sitedata.statistics import Scaler, report
from p2pnode.sitedata.tables.schema.sharing import coarse_statistics


def test_coarse_statistics_hide_the_last_row_and_name_columns_without_a_scale():
    normal = np.random.default_rng(0).normal(size=2000)
    columns = [54.3 + 9.1 * normal, 0.0031 + 0.00021 * normal, np.zeros(2000), np.full(2000, np.nan)]
    expected = Scaler((54.0, 0.0031, 0.0, 0.0), (9.0, 0.0002, 1.0, 1.0)), [2, 3]
    assert coarse_statistics([report(columns)]) == expected
    assert coarse_statistics([report([one[:-1] for one in columns])]) == expected
