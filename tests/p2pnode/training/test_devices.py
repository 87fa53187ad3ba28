import ast
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils._device import _device_constructors

import p2pnode
from p2pnode.training.batched_gradients import BatchedGradients
from p2pnode.training.devices import resolve_devices
from p2pnode.training.tasks.task import build
from tests.loops import homes_for, results, started
from tests.raising import raises
from tests.small_trainer import X, Y, net

ROOT = Path(__file__).parents[3]

GUARDS = ("visiting", "torch.cuda.device", "torch.cuda.device_of")
WITHOUT_CURRENT_GPU = (
    "torch.accelerator.current_accelerator",
    "torch.accelerator.device_count",
    "torch.accelerator.device_index",
    "torch.accelerator.set_device_index",
    *GUARDS,
)
ON_ALL_GPUS = ("manual_seed_all", "seed_all", "rng_state_all", "torch.manual_seed", "torch.seed", "random.manual_seed")

ON_ONE_DEVICE = """
import sys, torch
from concurrent.futures import ThreadPoolExecutor
from torch.optim import Adam
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.training.overlap import Overlap
from p2pnode.training.trainer import Trainer
from p2pnode.training.parameters.transfers import Transfers
from p2pnode.training.tasks.user_task import make_task
from tests.small_trainer import X, Y, net

def train():
    task = make_task("mine", net, (X, Y), torch.nn.CrossEntropyLoss(), optimiser=lambda m: Adam(m.parameters()))
    schedule, recipe = Training(steps=3, local_batch=10, momentum=0.0, lr=0.1), Recipe("", (), local_steps=3)
    trainer = Trainer(task, torch.arange(40), 0, 0, schedule, recipe, sys.argv[1], autocast=True)
    trainer.adopt(trainer.step(0))
    trainer.overlap(Overlap(2, 3))
    for t in (1, 2):
        trainer.add_update(t, base := trainer.vector, update := torch.zeros(trainer.length))
        trainer.adopt(base + update)
    trainer.evaluate()

ThreadPoolExecutor(1).submit(train).result()
Transfers().write(torch.ones(8), [torch.zeros(8, device=sys.argv[1])])  # as in a script's own thread
print([gpu for gpu in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(gpu)])
"""


def machine_with(monkeypatch, gpus, kind="cuda"):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device(kind) if gpus else None)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: gpus)


@pytest.mark.parametrize("kind", ["mps", "xpu"])
def test_any_accelerator_is_found(monkeypatch, kind):
    machine_with(monkeypatch, 1, kind)
    assert resolve_devices("auto") == resolve_devices(kind) == [torch.device(kind, 0)]
    with raises("device.unavailable", match=f"'cuda' .*auto, cpu, {kind}, {kind}:0"):
        resolve_devices("cuda")


@pytest.mark.parametrize(
    ("gpus", "names", "devices"),
    [
        (0, "auto", ["cpu"]),
        (0, "cpu", ["cpu"]),
        (2, "auto", ["cuda:0"]),
        (2, "cuda", ["cuda:0"]),
        (2, "cuda:1, cuda:0", ["cuda:1", "cuda:0"]),
    ],
)
def test_device_names_are_resolved_in_order(monkeypatch, gpus, names, devices):
    machine_with(monkeypatch, gpus)
    assert resolve_devices(names) == [torch.device(device) for device in devices]


@pytest.mark.parametrize(
    ("gpus", "names", "code", "named"),
    [
        (0, "cuda", "device.unavailable", "device: 'cuda' .*auto, cpu"),
        (0, "", "device.unavailable", "auto, cpu"),
        (2, "tpu", "device.unavailable", "'tpu'"),
        (2, "cuda:0,cuda:2", "device.unavailable", "'cuda:2'"),
        (2, "cuda,cuda:0", "device.invalid-combination", None),
        (2, "cuda:1,cpu", "device.invalid-combination", None),
    ],
)
def test_missing_or_repeated_device_is_rejected(monkeypatch, gpus, names, code, named):
    machine_with(monkeypatch, gpus)
    with raises(code, match=named):
        resolve_devices(names)


@pytest.fixture
def threads(monkeypatch):
    """By the name of each thread that ran a layer, whether it had chosen its device. The CPU stands for a GPU."""
    chosen, found = threading.local(), {}

    def note(*_):
        name = threading.current_thread().name.partition("_")[0]
        found[name] = found.get(name, True) and hasattr(chosen, "device")

    monkeypatch.setattr(torch.cpu, "set_device", lambda device: setattr(chosen, "device", device))
    with torch.nn.modules.module.register_module_forward_hook(note):
        yield found


@pytest.mark.long
def test_each_thread_of_a_node_chooses_the_device_before_it_runs_the_model(tmp_path, threads):
    [home] = homes_for(model := net(), tmp_path, overlap=True)
    p2pnode.fit(model, (X, Y), cross_entropy, home.path, test=(X, Y))
    assert threads == {"worker": True, "training": True}


def test_each_thread_of_a_simulation_does_so(threads):
    def simulate():
        task = build("regression", None)
        BatchedGradients(task, workers=2).evaluate([torch.zeros(task.dimension)] * 2)

    results([started(simulate)])
    assert set(threads.values()) == {True}


def unguarded(node, guarded=False):
    """The uses of CUDA in this code that act on the thread's current GPU outside a guard, or on all GPUs."""
    if isinstance(node, ast.With):
        for item in node.items:
            yield from unguarded(item, guarded)
            guarded |= ast.unparse(item).startswith(tuple(f"{guard}(" for guard in GUARDS))
    elif isinstance(node, ast.Call):
        name, keywords = ast.unparse(node.func), {keyword.arg for keyword in node.keywords}
        pins = "pin_memory" in keywords or name.endswith((".pin_memory", ".cuda"))
        asks = name.startswith(("torch.cuda.", "torch.accelerator.")) and not name.startswith(WITHOUT_CURRENT_GPU)
        on_all = name.endswith(ON_ALL_GPUS) or (name.endswith("fork_rng") and "devices" not in keywords)
        if on_all or ((pins or asks) and not guarded):
            yield ast.unparse(node)
    for child in node.body if isinstance(node, ast.With) else ast.iter_child_nodes(node):
        yield from unguarded(child, guarded)


@pytest.mark.long
def test_source_calls_cuda_only_under_the_guard_of_a_device():
    wrong = "with torch.cuda.stream(s), torch.cuda.device(d):\n torch.manual_seed(0)\n torch.cuda.synchronize()"
    assert list(unguarded(ast.parse(wrong))) == ["torch.cuda.stream(s)", "torch.manual_seed(0)"]
    texts = {file: text for file in (ROOT / "p2pnode").rglob("*.py") if b"torch" in (text := file.read_bytes())}
    assert [(file.name, call) for file, text in texts.items() for call in unguarded(ast.parse(text))] == []


def following_the_default(tree):
    """The calls in this code that make a tensor on the user's default device."""
    factories = {f"torch.{factory.__name__}" for factory in _device_constructors()}
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call) and ast.unparse(node.func) in factories)
    return [ast.unparse(call) for call in calls if "device" not in {keyword.arg for keyword in call.keywords}]


@pytest.mark.long
def test_source_names_the_device_of_each_tensor_that_it_makes():
    assert following_the_default(ast.parse("torch.ones(2, device=d)[torch.arange(2)]")) == ["torch.arange(2)"]
    texts = {file: text for file in (ROOT / "p2pnode").rglob("*.py") if b"torch" in (text := file.read_bytes())}
    assert [(file.name, call) for file, text in texts.items() for call in following_the_default(ast.parse(text))] == []


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="no CUDA device besides the first")
def test_training_on_the_second_gpu_leaves_the_first_free():
    assert subprocess.check_output([sys.executable, "-c", ON_ONE_DEVICE, "cuda:1"], cwd=ROOT).strip() == b"[1]"
