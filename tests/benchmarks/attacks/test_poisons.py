import pytest

from benchmarks.attacks import poisons  # noqa: F401  registers the command

pytestmark = pytest.mark.long


def test_poisons_reach_the_trainer_and_clipping_limits_their_harm(bench):
    settings = ("--share", "0", "--share", "0.15", "--clip-samples", "0", "--clip-samples", "1", "--batch", "100")
    clean, _, undefended, defended = bench("poisons", *settings, "--lr", "0.3")
    assert (clean["poisons"], undefended["poisons"], defended["poisons"]) == (0, 0.15, 0.15)
    assert undefended["last"] + 0.1 < min(clean["last"], defended["last"])
