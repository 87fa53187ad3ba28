"""`doctor --device` reports every check although some crash or hang, and names no host, user or path.

`tests/devices/test_commands_doctor.py` runs the checks themselves.
"""

import json
import os
import signal
import sys

import pytest
import torch

from p2pnode.testbed.device_check import checks, machine, report
from p2pnode.testbed.device_check.checks import Check, difference
from tests.loopback import found_network

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only a fork inherits the replaced functions")


def with_checks(monkeypatch, **runs):
    monkeypatch.setattr(machine, "find_gpus", lambda _: (["gpu"], []))
    monkeypatch.setattr(checks, "checks_of", lambda *_: [Check("fit", name, run) for name, run in runs.items()])


def doctor(call, *arguments):
    code, out, _ = call("doctor", "--device", *arguments, "--json")
    return code, {one["check"]: one for one in json.loads(out)}


@pytest.mark.long
def test_check_that_fails_in_any_way_hides_no_other(call, monkeypatch):
    spoiled = []

    def sticky():
        spoiled.append(True)
        raise RuntimeError("CUDA error: an illegal memory access\n\nMuch advice")

    def sound():
        return "bad" if spoiled else "good", "fine", ""

    def killed():
        os.kill(os.getpid(), signal.SIGKILL)

    with_checks(monkeypatch, sticky=sticky, second=sound, killed=killed, exits=lambda: os._exit(3), last=sound)
    code, found = doctor(call)
    assert code == 1
    assert [one["verdict"] for one in found.values()][2:] == ["bad", "good", "bad", "bad", "good"]
    assert found["fit sticky"]["text"].startswith("RuntimeError at report.py:")
    assert found["fit sticky"]["text"].endswith(": CUDA error: an illegal memory access")
    assert found["fit killed"]["text"].endswith("signal 9")
    assert found["fit exits"]["text"].endswith("exit code 3")


@pytest.mark.long
def test_check_that_hangs_is_ended(call, monkeypatch):
    with_checks(monkeypatch, hangs=signal.pause)
    monkeypatch.setattr(report, "CHECK_S", 0.1)
    code, found = doctor(call)
    assert code == 1
    assert list(found.values())[-1]["text"] == "it did not end within 0.1 s"


def test_error_is_reported_without_host_user_and_paths(call, monkeypatch):
    def fails():
        raise OSError("'/home/Ann Lee/lib/x.so' and ~/secret of alice@ward7.clinic.org failed on ward7, with 1/2 left")

    monkeypatch.setattr("socket.gethostname", lambda: "ward7.clinic.org")
    monkeypatch.setattr("getpass.getuser", lambda: "alice")
    with_checks(monkeypatch, fails=fails)
    assert doctor(call)[1]["fit fails"]["text"].endswith("'PATH' and PATH of USER@HOST failed on HOST, with 1/2 left")


@pytest.mark.long
@pytest.mark.parametrize(
    ("built_for", "hidden", "said"),
    [(None, False, "for the CPU only"), ("cuda", False, "install a driver"), ("cuda", True, "CUDA_VISIBLE_DEVICES")],
)
def test_machine_without_a_gpu_is_told_why(call, monkeypatch, built_for, hidden, said):
    monkeypatch.setattr(machine, "gpus", list)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: built_for and torch.device(built_for))
    monkeypatch.setattr(os, "environ", {"CUDA_VISIBLE_DEVICES": ""} if hidden else {})
    code, found = doctor(call)
    assert (code, found["device"]["verdict"]) == (1, "bad")
    assert said in found["device"]["message"]
    assert torch.__version__ in found["versions of torch"]["text"]


def test_argument_is_a_home_or_else_a_device(call, monkeypatch, tmp_path):
    asked = []
    monkeypatch.setattr(report, "examine_device", lambda names, _: asked.append(names) or [])
    found_network(tmp_path, 1, device="xpu:1")
    monkeypatch.chdir(tmp_path)
    assert [doctor(call, *given)[0] for given in ((), ("node0",), ("cuda:0,cuda:1",))] == [0, 0, 0]
    assert asked == ["auto", "xpu:1", "cuda:0,cuda:1"]
    for arguments, said in ((("--device", "no/home"), "node.toml"), ((), "HOME is missing")):
        code, _, err = call("doctor", *arguments)
        assert code == 2
        assert said in err


@pytest.mark.parametrize(("small", "expected"), [(1.002, 1.0), (torch.nan, torch.inf), (torch.inf, torch.inf)])
def test_error_in_a_small_tensor_is_not_hidden_by_a_large_one(small, expected):
    start = {"large": torch.zeros(1000), "small": torch.ones(1)}
    trained = {"large": torch.ones(1000), "small": torch.tensor([1.001])}
    assert difference(trained | {"small": torch.tensor([small])}, trained, start) == pytest.approx(expected, rel=1e-3)
