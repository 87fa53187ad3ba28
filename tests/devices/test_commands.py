"""`testnet`, `plan` and `simulate` use the machine's GPUs, and say which ones."""

import json
import sys

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.loop import environment
from p2pnode.loop.probing import probe
from p2pnode.loop.probing.description import FILE
from p2pnode.testbed.testnet import testnet

SCRIPT = """
import os, sys, torch, p2pnode
print("sees", os.environ.get("CUDA_VISIBLE_DEVICES"))
model = torch.nn.Linear(2, 1).to(sys.argv[1])
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with p2pnode.attach(model, optimizer) as network:
    while not network.finished:
        model(torch.ones(1, 2, device=sys.argv[1])).sum().backward()
        optimizer.step()
"""

TASK = """
import torch, p2pnode
def loss(outputs, labels):
    return torch.nn.functional.cross_entropy(outputs * torch.ones(2), labels)
def model():
    return torch.nn.Linear(2, 2)
task = p2pnode.task(model, (torch.ones(400, 2), torch.arange(400) % 2), loss)
"""

SMALL = ("--nodes", 3, "--byzantine", 0, "--steps", 2)


@pytest.fixture
def in_folder(tmp_path, monkeypatch, children_have_gpus, warm):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "for_the_cpu.py").write_text(TASK)
    return [Home(tmp_path / "runs" / "testnet" / f"node{index}") for index in range(3)]


@pytest.mark.kinds("cuda", "xpu")
def test_testnet_spreads_its_forked_nodes_over_the_gpus(call, in_folder, gpu, second_gpu):
    code, out, err = call("testnet", *SMALL)
    assert code == 0, err
    assert [NodeConfig.load(home.config).device for home in in_folder] == list(map(str, (gpu, second_gpu, gpu)))
    shown = [line.split(maxsplit=2)[1:] for line in out.splitlines() if line.startswith("on ")]
    assert shown == [[str(gpu), "node0, node2"], [str(second_gpu), "node1"]]


def test_testnet_keeps_to_the_named_devices(call, in_folder):
    code, out, err = call("testnet", *SMALL, "--device", "cpu", "--device", "cuda:1", "--json")
    assert code == 0, err
    assert json.loads(out)["devices"] == {"node0": "cpu", "node1": "cuda:1", "node2": "cpu"}
    assert [NodeConfig.load(home.config).device for home in in_folder] == ["cpu", "cuda:1", "cpu"]


def test_task_that_fails_on_the_only_gpu_is_shown_on_the_cpu(call, in_folder, monkeypatch):
    preload = testnet.Testnet._preload

    async def with_one_gpu(*arguments):
        gpus, samples = await preload(*arguments)
        return gpus[:1], samples

    monkeypatch.setattr(testnet.Testnet, "_preload", with_one_gpu)
    code, out, err = call("testnet", *SMALL, "--task", "for_the_cpu.py:task")
    assert code == 0, err
    assert "on cuda" not in out
    assert "it trains on the CPU, because it fails on cuda:0" in err


def test_task_that_fails_on_several_gpus_is_told_the_option(call, in_folder):
    code, _, err = call("testnet", *SMALL, "--task", "for_the_cpu.py:task")
    assert code == 1
    assert "add --device cpu" in err


def test_each_script_of_a_testnet_sees_its_own_gpu_first(call, in_folder):
    code, out, err = call("testnet", *SMALL, "--json", "--", sys.executable, "train.py", "cuda")
    assert code == 0, err
    assert list(json.loads(out)["devices"].values()) == ["cuda:0", "cuda:1", "cuda:0"]
    assert [home.output.read_text().splitlines()[0] for home in in_folder] == ["sees 0,1", "sees 1,0", "sees 0,1"]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("testnet", "--device", "cuda:2"), "device.unavailable"),
        (("testnet", "--device", "cuda", "--engine", "containers"), "testnet.unsupported-in-containers"),
        (("testnet", "--device", "cuda", "--", sys.executable, "train.py", "cpu"), "option.device-chosen-by-script"),
        (("plan", "--device", "cuda,cpu"), "device.invalid-combination"),
    ],
)
def test_device_that_would_have_no_effect_is_refused(call, in_folder, arguments, error):
    code, out, _ = call(arguments[0], "--json", *arguments[1:])
    assert (code, json.loads(out)["error"]) == (2, error)
    assert not in_folder[0].path.exists()


@pytest.mark.parametrize(
    ("options", "said", "used"),
    [
        ((), "the GPU cuda:0; the nodes share 2 GPUs", [True, False]),
        (("--device", "cuda:1"), "the GPU cuda:1; the nodes share 1 GPU.", [False, True]),
        (("--device", "cpu"), "the CPU", [False, False]),
        (("--task", "for_the_cpu.py:task"), "the CPU", [True, False]),
    ],
)
@pytest.mark.usefixtures("in_folder")
def test_plan_times_a_task_on_the_nodes_device_and_says_so(call, counters, monkeypatch, options, said, used):
    monkeypatch.setattr("p2pnode.testbed.planning.calibration.ROUNDS", 1)
    monkeypatch.setattr("p2pnode.testbed.planning.subject._GPU_S", 0.0)
    monkeypatch.setattr("p2pnode.cli.console.answer.width", 300)
    before = list(counters.peak)
    code, out, err = call("plan", "--nodes", 2, "--byzantine", 0, *options)
    assert code == 0, err
    assert said in next(line for line in out.splitlines() if "training timed on" in line)
    assert [peak > held for peak, held in zip(counters.peak, before, strict=True)] == used


def test_probe_waits_for_the_gpu_before_it_reads_the_clock(gpu, counters, monkeypatch, tmp_path):
    """The clock here shows the number of operations that the host has waited for."""
    finished, synchronize = [0], torch.accelerator.synchronize

    def wait(device):
        synchronize(device)
        finished[0] = counters.kernels

    monkeypatch.setattr(torch.accelerator, "synchronize", wait)
    monkeypatch.setattr(probe, "time", type("Clock", (), {"perf_counter": lambda: finished[0]}))
    monkeypatch.setenv(environment.PROBE, "5")
    monkeypatch.setenv(environment.HOME, str(tmp_path))
    model = nn.Linear(2, 1).to(gpu)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train():
        with p2pnode.attach(model, optimizer):
            while True:
                sum(model(torch.ones(1, 2, device=gpu)) for _ in range(100)).backward()
                optimizer.step()

    with pytest.raises(SystemExit):
        train()
    found = json.loads((tmp_path / FILE).read_text())
    assert found["devices"] == [str(gpu)]
    assert found["step_seconds"] >= 100


@pytest.mark.kinds("cuda", "mps")
@pytest.mark.parametrize("attack", ["backdoor", "erase-class=1", "poison-alie"])
def test_simulated_attack_on_data_ends_as_on_the_cpu(call, gpu, counters, attack):
    def simulated(device):
        options = ("--nodes", 5, "--steps", 1, "--seeds", 1, "--attack", attack, "--device", device, "--json")
        code, out, err = call("simulate", "--train", *options)
        assert code == 0, err
        return [json.loads(out).get(key) for key in ("accuracy_mean", "backdoor_success")]

    assert simulated(gpu) == pytest.approx(simulated("cpu"), abs=0.01)
    assert counters.kernels


def test_home_is_evaluated_also_if_this_machine_lacks_its_device(call, in_folder, counters):
    assert call("testnet", *SMALL, "--device", "cuda:1")[0] == 0
    home = in_folder[0]
    assert '"device":"cuda:1"' in home.log.read_text().replace(" ", "")
    home.config.write_text(home.config.read_text().replace("cuda:1", "cuda:7"))
    kernels = counters.kernels
    assert call("evaluate", home.path, "--device", "cpu")[0] == 0
    assert counters.kernels == kernels
    assert call("evaluate", home.path)[0] == 0
    assert counters.kernels > kernels
