import pytest

from benchmarks.quality import optimizers  # noqa: F401  registers its command

pytestmark = pytest.mark.long


def test_loop_and_trainer_end_alike_in_both_recipes(bench):
    [row] = bench("optimizers", "--only", "Rprop")
    for recipe in ("consensus", "trimmed"):
        assert row[f"{recipe}_attach"] == pytest.approx(row[f"{recipe}_fit"], rel=0.05)
