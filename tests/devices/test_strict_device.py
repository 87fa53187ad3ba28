"""The imitated GPUs refuse and count what their description says."""

import subprocess
import sys

import pytest
import torch

pytestmark = pytest.mark.kinds("cuda", "xpu", "mps")


def test_reading_a_number_is_one_wait(gpu, counters):
    total = torch.ones(3, device=gpu).sum()
    assert counters.syncs == 0
    assert total.item() == 3
    assert counters.syncs == 1


@pytest.mark.parametrize("start", ["warm", "seeded"], ids=["warm", "cold"])
def test_child_processes_can_have_gpus(start, gpu, children_have_gpus, request):
    request.getfixturevalue(start)
    code = "import torch; print(torch.ones(1, device=torch.accelerator.current_accelerator()).device)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == str(gpu)
