"""The figures of `scripts/bench devices` stay within the limits that the documentation states."""

import pytest
import torch

from benchmarks.overhead import devices

ROUND_WAITS_MAX = 20

EXTRA_MODELS_MAX = 1.2


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_local_step_of_fit_waits_as_little_as_a_plain_loop(dtype):
    in_step, in_round = devices.waits_of_fit(dtype)
    assert in_step == devices.plain_waits(dtype) == 0
    assert 0 < in_round <= ROUND_WAITS_MAX


def test_round_of_attach_waits_rarely_and_no_more_often_for_many_tensors():
    few, many = devices.waits_of_attach(52), devices.waits_of_attach(500)
    assert few[0] == 0
    assert 0 < max(few) <= ROUND_WAITS_MAX
    assert all(more <= fewer for more, fewer in zip(many, few, strict=True))


@pytest.mark.parametrize("own", [None, devices.adamw], ids=["SGD", "AdamW"])
def test_fit_takes_little_more_memory_than_a_plain_loop(own):
    plain = devices.plain_memory(own or devices.sgd)
    assert 3 <= devices.memory_of_fit(own) <= plain + EXTRA_MODELS_MAX
    assert devices.memory_of_fit(own, overlap=True) <= plain + EXTRA_MODELS_MAX + 1
