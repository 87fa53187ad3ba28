"""A testnet deals its nodes among the named devices, and refuses a `--device` that a script would not follow."""

import pytest

from p2pnode.testbed.testnet import placement
from p2pnode.testbed.testnet.placement import devices_named, devices_of_scripts, followed, script_variables
from tests.raising import raises

CUDA, XPU, MPS = ("cuda:0", "cuda:1", "cuda:2"), ("xpu:0", "xpu:1"), ("mps:0",)


@pytest.fixture
def machine(monkeypatch):
    for variable in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"):
        monkeypatch.delenv(variable, raising=False)
    return lambda gpus: monkeypatch.setattr(placement, "present_gpus", lambda: gpus)


@pytest.mark.parametrize(
    ("gpus", "option", "devices"),
    [
        ((), "auto", ("cpu",)),
        (CUDA, "auto", CUDA),
        (XPU, "xpu", XPU),
        (CUDA, "cpu", ("cpu",)),
        (CUDA, "cuda:2, cpu,cuda:2", ("cuda:2", "cpu", "cuda:2")),
    ],
)
def test_kind_stands_for_all_its_gpus_and_a_list_keeps_its_order(machine, gpus, option, devices):
    machine(gpus)
    assert devices_named(option) == devices


@pytest.mark.parametrize(("gpus", "option"), [((), "cuda"), (CUDA, "cuda:3"), (CUDA, "cpu,gpu"), (MPS, "mps,")])
def test_missing_device_is_refused_with_those_that_exist(machine, gpus, option):
    machine(gpus)
    with raises("device.unavailable", match=f"--device {option}: .*choose among auto, cpu"):
        devices_named(option)


@pytest.mark.parametrize(
    ("option", "seen"),
    [
        (None, ["0,1,2", "1,2,0", "2,0,1", "0,1,2"]),
        ("cuda:2", ["2"] * 4),
        ("cpu", [""] * 4),
        ("cuda:1,cpu,cuda:0", ["1,0", "", "0,1", "1,0"]),
    ],
)
def test_script_sees_its_own_gpu_first_and_none_that_was_not_named(machine, option, seen):
    machine(CUDA)
    devices = devices_of_scripts(option)
    assert [script_variables(devices, node) for node in range(4)] == [{"CUDA_VISIBLE_DEVICES": one} for one in seen]


@pytest.mark.parametrize("variable", ["CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"])
def test_scripts_stay_within_the_gpus_that_the_user_has_made_visible(machine, monkeypatch, variable):
    machine(CUDA)
    monkeypatch.setenv(variable, "7, GPU-ab,4")
    assert script_variables(devices_of_scripts(None), 1) == {variable: "GPU-ab,4,7"}


@pytest.mark.parametrize(("gpus", "option", "devices"), [((), None, ()), (XPU, None, ()), (MPS, "mps", MPS)])
def test_script_sees_other_machines_as_they_are(machine, gpus, option, devices):
    machine(gpus)
    assert devices_of_scripts(option) == devices
    assert script_variables(devices, 1) == {}


@pytest.mark.parametrize(("gpus", "option"), [(XPU, "xpu:1"), (MPS, "mps,cpu")])
def test_devices_that_cannot_be_hidden_from_a_script_are_refused(machine, gpus, option):
    machine(gpus)
    with raises("option.device-chosen-by-script", match="cannot hide"):
        devices_of_scripts(option)


@pytest.mark.parametrize(
    ("devices", "found"), [(("cpu",), ["mps:0"]), (CUDA, ["cpu"]), (("cpu", "cuda:1"), ["cpu"]), (CUDA, ["cuda:1"])]
)
def test_script_that_takes_another_device_is_refused_only_if_the_user_named_one(devices, found):
    assert followed(None, devices, found) == ()
    with raises("option.device-chosen-by-script", match=f"puts its model on {found[0]}"):
        followed(",".join(devices), devices, found)
    assert (placement.unused_gpus(devices, found) is None) == (devices == ("cpu",))


@pytest.mark.parametrize(("devices", "found"), [(("cpu",), ["cpu"]), (("cpu", "cuda:2"), ["cpu", "cuda:0"])])
def test_script_on_the_first_device_that_it_sees_follows_the_option(devices, found):
    assert followed(",".join(devices), devices, found) == devices
    assert placement.unused_gpus(devices, found) is None
