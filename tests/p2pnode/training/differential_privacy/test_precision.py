import random
from contextlib import suppress
from functools import partial

import pytest
import torch

from p2pnode.training.differential_privacy.precision import _turn_off, true_float32

NEWER = hasattr(torch.backends, "fp32_precision")
OPERATIONS = [(backend, name) for backend in ("cuda", "mkldnn") for name in ("matmul", "conv", "rnn")] * NEWER
SWITCHES = [("generic", "all"), ("cuda", "all"), ("mkldnn", "all")] * NEWER + OPERATIONS
OLDER = (torch.get_float32_matmul_precision, torch._C._get_cublas_allow_tf32, torch._C._get_cudnn_allow_tf32)


def switches():
    """What each switch reads. Torch refuses to read an older one that a newer one contradicts."""
    found = {switch: torch._C._get_fp32_precision_getter(*switch) for switch in SWITCHES}
    for read in OLDER:
        with suppress(RuntimeError):
            found[read] = read()
    return found


def a_users_choice(dice):
    choices = [
        partial(torch.set_float32_matmul_precision, dice.choice(["highest", "high", "medium"])),
        partial(torch._C._set_cublas_allow_tf32, dice.random() < 0.5),
        partial(torch._C._set_cudnn_allow_tf32, dice.random() < 0.5),
    ]
    for switch in dice.sample(SWITCHES, 3 * NEWER):
        values = ["none", "ieee", "tf32", *["bf16"] * (switch[0] == "mkldnn")]
        choices.append(partial(torch._C._set_fp32_precision_setter, *switch, dice.choice(values)))
    return dice.choice(choices)


@pytest.fixture(autouse=True)
def restored():
    with _turn_off():
        yield


def test_any_choice_of_the_user_is_off_inside_and_holds_again_afterwards():
    dice = random.Random(0)
    for _ in range(500):
        a_users_choice(dice)()
        before = switches()
        with true_float32():
            inside = switches()
        assert [inside[read] for read in OLDER] == ["highest", False, False]
        assert {inside[operation] for operation in OPERATIONS} <= {"none", "ieee"}
        assert switches() == before


def test_switches_stay_off_until_the_last_of_several_passes_ends():
    torch.set_float32_matmul_precision("medium")
    first, second = true_float32(), true_float32()
    first.__enter__()
    with second:
        first.__exit__(None, None, None)
        assert torch.get_float32_matmul_precision() == "highest"
    assert torch.get_float32_matmul_precision() == "medium"
