import random
import subprocess
import sys
from contextlib import suppress
from functools import partial

import pytest
import torch

from p2pnode.training.differential_privacy.precision import _turn_off, true_float32

OPERATIONS = [(backend, name) for backend in ("cuda", "mkldnn") for name in ("matmul", "conv", "rnn")]
SWITCHES = [("generic", "all"), ("cuda", "all"), ("mkldnn", "all"), *OPERATIONS]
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
    for switch in dice.sample(SWITCHES, 3):
        values = ["none", "ieee", "tf32", *["bf16"] * (switch[0] == "mkldnn")]
        choices.append(partial(torch._C._set_fp32_precision_setter, *switch, dice.choice(values)))
    return dice.choice(choices)


@pytest.fixture(autouse=True)
def restored():
    with _turn_off():
        yield


@pytest.mark.long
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


FROM_THE_START = """
import os, torch
from p2pnode.training.differential_privacy.precision import true_float32

backends, cudnn = torch.backends, torch.backends.cudnn
for choice, change, expected in [
    ("", "", ("tf32", "tf32")),
    ("backends.fp32_precision = 'ieee'", "", ("ieee", "ieee")),
    ("cudnn.fp32_precision = 'ieee'", "", ("ieee", "ieee")),
    ("backends.fp32_precision = 'ieee'; cudnn.rnn.fp32_precision = 'tf32'", "", ("ieee", "tf32")),
    ("backends.fp32_precision = 'tf32'", "backends.fp32_precision = 'ieee'", ("ieee", "ieee")),
]:
    if not (child := os.fork()):
        exec(choice)
        for _ in range(2):
            with true_float32():
                assert "tf32" not in (cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision), choice
                with cudnn.flags(enabled=False):  # Models do this around recurrent layers.
                    pass
        exec(change)
        assert (cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision) == expected, choice
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.long
@pytest.mark.skipif(torch.__version__ < "2.13", reason="older releases of torch start cuDNN's switches at a value")
def test_choices_hold_after_the_first_pass_of_a_process(warm):
    """Torch starts cuDNN's switches in a state to which no call returns, so each trial needs a process of its own."""
    subprocess.run([sys.executable, "-c", FROM_THE_START], check=True)
