import pytest

from benchmarks.diagnosis.long_runs import count_long_runs, long_trial

pytestmark = pytest.mark.long


def test_search_names_a_fault_at_any_time_and_leaves_its_sound_twin_alone():
    trial = long_trial(59)
    rows = [(row.harmful, row.named, row.warned, row.warning_lost) for row in count_long_runs([trial])]
    assert rows == [(1, 1, 1, 0)] * 3 + [(0, 0, 0, 0)]
