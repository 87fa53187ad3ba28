"""A site with a wide model and one cheap step a round, so that it measures the framework around it.

    python -m benchmarks.support.measured_site FILE PARAMETERS DTYPE ROUNDS plain|attached|lean

It writes its `Meter` to the file. A lean site keeps no gradients and no view, which leaves memory for a measured one.
`benchmarks.support.flower_party` trains the same `Site`, so this module imports p2pnode only to attach.
"""

import json
import resource
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from math import isqrt
from pathlib import Path

from benchmarks.support import memory

LAYER_PARAMETERS, SAMPLES, LR = 4_000_000, 8, 0.002


class Meter:
    """The clock, the CPU seconds of all threads, and those in user mode, at the beginning of each round."""

    def __init__(self) -> None:
        self._marks: list[tuple[float, float, float]] = []

    def mark(self) -> None:
        self._marks.append(
            (time.perf_counter(), time.process_time(), resource.getrusage(resource.RUSAGE_SELF).ru_utime)
        )

    def save(self, file: Path, **more: object) -> None:
        file.write_text(json.dumps({"marks": self._marks, "peak": memory.peak(), **more}), encoding="utf-8")


class Site:
    """A stack of square layers with about so many parameters, which SGD trains on random samples."""

    def __init__(self, parameters: int, dtype: str) -> None:
        import torch  # Flower's server needs only the `Meter`
        from torch import nn

        depth, self.meter = max(1, round(parameters / LAYER_PARAMETERS)), Meter()
        width, kind = isqrt(parameters // depth), getattr(torch, dtype)
        layers = [nn.Linear(width, width, dtype=kind) for _ in range(depth)]
        for layer in layers:
            nn.init.kaiming_uniform_(layer.weight, nonlinearity="linear")  # else no gradient reaches the first ones
        self.model = nn.Sequential(*(part for layer in layers for part in (layer, nn.Tanh())))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=LR)
        self._draw: Callable[[], torch.Tensor] = lambda: torch.randn(2, SAMPLES, width, dtype=kind)

    def train_round(self) -> None:
        self.meter.mark()
        x, y = self._draw()
        (self.model(x) - y).square().sum().div(SAMPLES).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def keep_no_gradients(self) -> None:
        """Apply each gradient as soon as it exists."""
        import torch

        def apply(parameter: torch.Tensor) -> None:
            assert parameter.grad is not None
            parameter.data.add_(parameter.grad, alpha=-LR)
            parameter.grad = None

        for parameter in self.model.parameters():
            parameter.register_post_accumulate_grad_hook(apply)  # type: ignore[no-untyped-call]


def main(file: Path, parameters: int, dtype: str, rounds: int, role: str) -> None:
    site = Site(parameters, dtype)
    block: AbstractContextManager[object] = nullcontext()
    if role == "lean":
        site.keep_no_gradients()
    if role != "plain":
        import p2pnode

        block = p2pnode.attach(site.model, site.optimizer, show_common=role != "lean")
    with block:
        for _ in range(rounds):
            site.train_round()
    site.meter.save(file)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], int(sys.argv[4]), sys.argv[5])
