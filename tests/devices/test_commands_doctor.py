"""`doctor --device` passes on a sound GPU, allows for its rounding, and fails if it computes wrongly."""

import getpass
import json
import socket
import subprocess
import sys

import pytest
import torch
from torch import nn

from p2pnode.testbed.device_check import checks
from p2pnode.testbed.device_check.machine import find_gpus
from tests.loopback import PATIENCE_S

BRIEFLY = """
import time
from p2pnode.cli import run
from p2pnode.testbed.device_check import checks
checks._ROUND_S = 0.01
run(time.time())
"""


def verdicts(gpu, folder, *names):
    found = {f"{one.code} {one.about}": one for one in checks.checks_of([gpu], folder)}
    return [found[name].run()[0] for name in names]


@pytest.mark.kinds("cuda", "mps")
@pytest.mark.usefixtures("children_have_gpus", "warm", "in_memory")
def test_sound_gpus_pass_every_check_and_the_report_names_nobody(gpu, tmp_path):
    command = [sys.executable, "-c", BRIEFLY, "doctor", "--device", f"{gpu.type}:1,{gpu.type}:0", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3 * PATIENCE_S, cwd=tmp_path, check=False)
    found = {one["check"]: one for one in json.loads(done.stdout)}
    assert not [one for one in found.values() if one["verdict"] == "bad"]
    assert done.returncode == 0
    assert {f"device {gpu.type}:1", "fit privacy", "attach overlap", "fit several GPUs"} < set(found)
    assert gpu.type == "mps" or "16.0 GiB" in found[f"device {gpu.type}:1"]["text"]
    assert "ms in a plain loop" in found["speed"]["text"]
    assert all(line.startswith("checking ") for line in done.stderr.splitlines())
    assert not {socket.gethostname(), getpass.getuser()} & set(done.stdout.split())
    assert "/" not in done.stdout


@pytest.mark.kinds("cuda", "xpu", "mps")
def test_gpu_is_described_and_another_name_is_answered_with_those_that_exist(gpu):
    devices, (_, described) = find_gpus("auto")
    assert devices == [gpu]
    assert "torch finds 2 GPUs" in described.text
    assert ("no float64" in described.text) == (gpu.type == "mps")
    for name in ("cpu", f"{gpu.type}:9"):
        devices, (_, refused) = find_gpus(name)
        assert (devices, refused.verdict) == ([], "bad")
        assert name in refused.text
        assert f"{gpu.type}:0, {gpu.type}:1" in refused.remedy


def test_gpu_that_computes_tanh_wrongly_by_a_twentieth_fails(gpu, tmp_path, monkeypatch):
    monkeypatch.setattr(nn.Tanh, "forward", lambda _, x: torch.tanh(x if x.is_cpu else 1.05 * x))
    assert verdicts(gpu, tmp_path, "torch alone", "fit MLP", "attach own stream") == ["bad"] * 3


def test_tensor_float_32_passes_in_convolutions_but_not_in_private_gradients(gpu, tmp_path, monkeypatch):
    def rounded(tensor):
        """Returns the tensor with 11 significant bits, by Veltkamp's splitting. Its gradient passes unchanged."""
        exact = tensor.detach()
        large = exact * (2**13 + 1)
        return tensor if tensor.is_cpu else tensor + (large - (large - exact) - exact)

    def coarse(layer, x):
        return layer._conv_forward(rounded(x), rounded(layer.weight), layer.bias)

    monkeypatch.setattr(nn.Conv2d, "forward", coarse)
    assert verdicts(gpu, tmp_path, "fit BatchNorm", "fit privacy") == ["good", "bad"]
