"""Counts how often the host waits for a GPU, and how much of its memory training takes, beside a plain loop.

The GPU is the imitated one of `tests/devices/strict_device.py`, so the counts are the same on every machine. Each
network has one member, and computes no scores.
"""

import gc
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import Optimizer
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from benchmarks.app import AsJson, app, report
from benchmarks.support.networks import temporary_homes
from p2pnode.training.parameters import weights

MakeOptimizer = Callable[[nn.Module], Optimizer]

_GPU = "cuda:0"

_BATCH = 16

_ROUNDS = 4

_FEW, _MANY = 2, 22
"""The local steps of two networks. The difference between their rounds consists of local steps alone."""


@dataclass(frozen=True)
class Row:
    """A plain loop has no rounds, so some rows have no figure for it."""

    measure: str
    p2pnode: float
    plain_loop: float | None = None


@app.command()
def devices(as_json: AsJson = False) -> None:
    """Waits for an imitated GPU and its peak memory, beside a plain loop. It needs g++."""
    logging.getLogger("p2pnode").setLevel(logging.ERROR)  # `fit` would warn that random labels teach nothing
    report(_rows(), as_json, "on an imitated GPU")


def _rows() -> Iterator[Row]:
    for name, dtype in (("float32", torch.float32), ("bfloat16", torch.bfloat16)):
        in_step, in_round = waits_of_fit(dtype)
        yield Row(f"fit in {name}: waits in a local step", in_step, plain_waits(dtype))
        yield Row(f"fit in {name}: other waits in a round", in_round)
    for tensors in (52, 500):
        in_step, first, later = waits_of_attach(tensors)
        yield Row(f"attach with {tensors} tensors: waits in a local step", in_step, plain_waits(tensors=tensors))
        yield Row(f"attach with {tensors} tensors: waits in the first round", first)
        yield Row(f"attach with {tensors} tensors: waits in a later round", later)
    for name, own in (("SGD", None), ("AdamW", adamw)):
        plain = plain_memory(own or sgd)
        yield Row(f"fit with {name}: peak memory in models", memory_of_fit(own), plain)
        yield Row(f"fit with {name} and overlap: peak memory in models", memory_of_fit(own, overlap=True), plain)


def sgd(model: nn.Module) -> Optimizer:
    """Returns the optimizer that is built into `fit`."""
    return torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)


def adamw(model: nn.Module) -> Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.001)


def waits_of_fit(dtype: torch.dtype) -> tuple[float, float]:
    """Returns the waits in a local step, and the other waits of a round that is neither the first nor the last."""

    def second_round(local_steps: int) -> int:
        model, counters, marks = _model().to(dtype), _counters(), []
        with _home(model, local_steps) as home:
            p2pnode.fit(model, _data(dtype), cross_entropy, home, on_step=lambda _: marks.append(counters.syncs))
        return int(marks[1] - marks[0])

    few, many = second_round(_FEW), second_round(_MANY)
    in_step = (many - few) / (_MANY - _FEW)
    return in_step, few - _FEW * in_step


def waits_of_attach(tensors: int) -> tuple[int, int, int]:
    """Returns the waits of all threads: in a step within a round, in the first round, and at most in a later one.

    The last round is left out, because it also saves the final model.
    """
    model, counters, local_steps = _model(tensors), _counters(), 3
    with _home(model, local_steps) as home:
        optimizer = sgd(model.to(_GPU))
        with p2pnode.attach(model, optimizer, home, console="none"):
            marks = [counters.syncs, *(counters.syncs for _ in _steps(model, optimizer, _ROUNDS * local_steps))]
    first, *later, _ = (end - start for start, end in pairwise(marks[::local_steps]))
    return marks[local_steps + 2] - marks[local_steps + 1], first, max(later)


def plain_waits(dtype: torch.dtype = torch.float32, tensors: int = 52) -> int:
    """Returns the waits in the second step of a plain loop."""
    counters = _counters()
    model = _model(tensors).to(_GPU, dtype)
    first, second = (counters.syncs for _ in _steps(model, sgd(model), 2))
    return int(second - first)


def memory_of_fit(optimizer: MakeOptimizer | None, *, overlap: bool = False) -> float:
    """Returns the peak of the whole call, in models. The model is on the GPU before the call, and is included."""

    def train(model: nn.Module) -> None:
        p2pnode.fit(model, _data(), cross_entropy, home, optimizer=optimizer)

    with _home(model := _large_model(), _FEW, overlap=overlap) as home:
        return _peak(model, train)


def plain_memory(optimizer: MakeOptimizer) -> float:
    """Returns the peak of a plain loop with torch's default implementation of the optimizer, in models."""
    return _peak(_large_model(), lambda model: list(_steps(model, optimizer(model), 3)))


def _peak(model: nn.Module, train: Callable[[nn.Module], object]) -> float:
    counters = _counters()
    gc.collect()
    before = counters.peak[0] = counters.held[0]
    train(model.to(_GPU))
    return float((counters.peak[0] - before) / sum(each.nbytes for each in model.parameters()))


def _steps(model: nn.Module, optimizer: Optimizer, steps: int) -> Iterator[None]:
    """Runs the plain loop, whose batches are pinned and do not block. It yields after each step."""
    data = _data(next(model.parameters()).dtype, steps * _BATCH)
    for x, y in DataLoader(data, _BATCH, pin_memory=True):
        loss = cross_entropy(model(x.to(_GPU, non_blocking=True)), y.to(_GPU, non_blocking=True))
        torch.autograd.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        yield


def _model(tensors: int = 52, width: int = 16) -> nn.Module:
    torch.manual_seed(0)
    layers = [each for _ in range(tensors // 4 - 1) for each in (nn.Linear(width, width), nn.LayerNorm(width))]
    return nn.Sequential(nn.Linear(8, width), *layers, nn.Linear(width, 3))


def _large_model() -> nn.Module:
    """Returns a model of 25 MB in 100 tensors, beside which activations and buffers of a fixed size are small."""
    return _model(100, 512)


def _data(dtype: torch.dtype = torch.float32, samples: int = 96) -> TensorDataset:
    return TensorDataset(torch.randn(samples, 8).to(dtype), torch.arange(samples) % 3)


def _counters() -> Any:  # noqa: ANN401  the tests have no types
    return import_module("tests.devices.strict_device").install()


@contextmanager
def _home(model: nn.Module, local_steps: int, *, overlap: bool = False) -> Iterator[Path]:
    learning = {"steps": _ROUNDS, "local_batch": _BATCH, "lr": 0.001, "momentum": 0.9}
    values = {
        "f": 0,
        "score_every": 0,
        "recipe": {"name": "consensus", "local_steps": local_steps, "overlap": overlap},
        "training": {"task": "script", "model": asdict(weights.fingerprint(model)), **learning},
    }
    start = weights.to_safetensors(model, {})
    with temporary_homes(values, [{"device": _GPU, "threads": 1}], start) as (home,):
        yield home.path
