import pytest
import torch

import benchmarks.speed.passes  # noqa: F401  registers the command
from p2pnode.aggregation.kernels import threads

pytestmark = pytest.mark.long


def test_passes_add_up_to_the_round_and_leave_the_threads_as_they_were(bench):
    before = torch.get_num_threads()
    *passes, whole = bench("passes", "--updates", "3")
    assert (len(passes), whole["name"], whole["threads"]) == (7, "all", 2)
    for column in ("one_thread_ms", "threads_ms"):
        assert sum(row[column] for row in passes) == pytest.approx(whole[column])
    assert whole["ratio"] == pytest.approx(whole["threads_ms"] / whole["one_thread_ms"])
    assert threads.granted() == before
