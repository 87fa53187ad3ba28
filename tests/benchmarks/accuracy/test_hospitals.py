import pytest

from benchmarks.accuracy import hospitals
from benchmarks.app import BenchFailed
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from tests.continued import add_rows

pytestmark = pytest.mark.long


def test_reference_never_trains_on_the_hospital_that_it_scores(tmp_path):
    """Only the first and largest hospital's outcome follows `y`, so the others cannot predict it."""
    files = [add_rows(tmp_path / f"{i}.csv", i, 100 if i else 900, cause="x" if i else "y") for i in range(4)]
    schema, _ = infer_schema(files, Hints("ill", ignore=("days",)))
    sites = [{"name": "a", "state": "finished", "validation": {"value": 0.9, "samples": 900}}] * 4
    first = next(hospitals._compared(schema, files, sites))
    assert (max(first.same_rows, first.all_rows) < 0.65, first.gap, first.within) == (
        True,
        0.9 - first.same_rows,
        False,
    )
    with pytest.raises(BenchFailed, match="no AUC of a"):
        next(hospitals._compared(schema, files, [sites[0] | {"validation": None}]))
