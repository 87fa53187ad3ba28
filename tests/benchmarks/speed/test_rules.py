import pytest
import torch

from benchmarks.speed import rules
from benchmarks.support.memory import forget_peak
from p2pnode.aggregation import RULES
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long


DEFAULT_THREADS = torch.get_num_threads()


@pytest.fixture(autouse=True)
def _restore_threads():
    yield
    torch.set_num_threads(DEFAULT_THREADS)


def test_every_rule_is_compared_with_the_mean(bench):
    rows = bench("rules", "--size", "7,1,50", "--size", "9,2,20")
    for n, f, d in ((7, 1, 50), (9, 2, 20)):
        timed = {row["rule"]: row for row in rows if (row["n"], row["f"], row["d"], row["device"]) == (n, f, d, "cpu")}
        assert {"torch.mean", "torch.sort", *RULES} <= set(timed)
        assert timed["torch.mean"]["ratio_to_mean"] == 1
        for row in timed.values():
            assert row["note"] or row["ratio_to_mean"] == row["seconds"] / timed["torch.mean"]["seconds"]


def test_a_rule_that_refuses_the_vectors_gives_the_reason():
    rows = {row.rule: row for row in rules.measure([(4, 2, 10)], repeats=1)}
    assert rows["trimmed-mean"].seconds is None
    assert "needs at least 5 vectors, got 4" in rows["trimmed-mean"].note
    assert rows["mean"].seconds > 0


@pytest.mark.parametrize("text", ["10", "10,2", "a,b,c", "3,3,5", "3,-1,5", "3,1,0"])
def test_wrong_size_is_refused(text):
    with pytest.raises(ConfigError, match=r"--size .* Remedy: write as 10,2,1000000"):
        rules.parse_size(text)


def test_peak_memory_of_a_call_is_measured():
    if forget_peak() is None:
        pytest.skip("this system does not report the peak memory of a process")
    _, held = rules._first(lambda: torch.ones(8 << 20, dtype=torch.float32), "cpu")
    assert 30 << 20 <= held <= 60 << 20
