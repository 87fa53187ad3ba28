"""A sample of `scripts/soak scripts --gpu`."""

import pytest

from tests.oracle import on_gpu
from tests.oracle.script import draw
from tests.oracle.verdicts import EQUAL

SEEDS = range(10, 22)


def test_sample_uses_the_gpu_in_every_way():
    assert {on_gpu.use_of(draw(seed)) for seed in SEEDS} == set(on_gpu.USES)


@pytest.mark.parametrize("seed", SEEDS)
def test_script_trains_to_the_same_weights_as_on_the_cpu(seed):
    verdict = on_gpu.judge(draw(seed))
    assert verdict.kind == EQUAL, verdict.details
