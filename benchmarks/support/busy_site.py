"""The training script of `benchmarks.speed.busy`, with `p2pnode.attach` or with torch's local SGD.

Each public function runs in a process of its own. These are forks of one that has imported this module, so it imports
the slow libraries at once, and must not use a GPU while it loads.
"""

import math
import os
import socket
import stat
import struct
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

import torch
import torch._dynamo  # The first optimizer would import it in each process.
from torch import Tensor, distributed, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.support.busy_plan import Mark, Optimizer, Tensors, Workload
from p2pnode import attach, cli
from p2pnode.loop import environment
from p2pnode.system.memory import peak_bytes

STEPS = 20_000
"""The script plans a long run, of which only the beginning takes place."""

_WIDTH = 1024
_SMALL_LAYERS = 250
"""Each has a weight and a bias."""

_PARTS = 10
"""An imitated step changes one of so many parts of the layers."""

_BATCH = 32
_LR = 1e-4

_RUN_SCRIPT = "p2pnode.loop.probing.description._run"

_BYTES_ACKED = struct.Struct("120xQ")
"""This is the field `tcpi_bytes_acked` of Linux's `struct tcp_info`."""


class Model(nn.Sequential):
    """Is a residual stack of square linear layers with about the workload's number of weights."""

    def __init__(self, workload: Workload) -> None:
        weights = 1e6 * workload.millions
        layers, width = round(weights / (_WIDTH * (_WIDTH + 1))), _WIDTH
        if workload.tensors is Tensors.SMALL or layers < _PARTS:
            layers = _SMALL_LAYERS if workload.tensors is Tensors.SMALL else _PARTS
            width = max(2, math.isqrt(round(weights / layers)))
        super().__init__(*(nn.Linear(width, width) for _ in range(layers)))
        self.width = width

    def forward(self, features: Tensor) -> Tensor:
        for layer in self:
            features = features.add(layer(features.tanh()), alpha=len(self) ** -0.5)
        return features


class Site:
    """Trains on a GPU, or imitates one. Either way, a step waits until the workload's seconds have passed.

    On a GPU, a step has real passes over a small batch. Sites that share the GPU thus hardly wait for each other's
    passes, as if each had its own. An imitated step gives noise as the gradient to a tenth of the layers.

    A GPU does the optimizer's arithmetic within the step's time. So the time of an imitated Adam, and of any optimizer
    on a GPU, shortens the next wait and does not count as CPU time. The hooks of `attach` count in full.

    Args:
        index: This is the site's number, from 0.
        device: The passes run there. None imitates a GPU.
    """

    def __init__(self, workload: Workload, index: int, device: torch.device | None) -> None:
        self._step_s, self._device = workload.step_s, device
        self._gpu = device if device is not None and device.type == "cuda" else None
        self._name = "imitated" if self._gpu is None else torch.cuda.get_device_name(self._gpu)
        torch.manual_seed(0)
        self.model = Model(workload).to(device)
        is_adam, parameters = workload.optimizer is Optimizer.ADAM, self.model.parameters()
        self.optimizer = torch.optim.Adam(parameters, _LR, fused=True) if is_adam else torch.optim.SGD(parameters, _LR)
        torch.manual_seed(1 + index)
        self._noise = torch.randn(2 * max(_WIDTH, self.model.width) ** 2)
        self._steps, self._advance_s, self._optimizer_cpu_s = 0, 0.0, 0.0
        self._sent: dict[int, int] = {}
        if is_adam or device is not None:
            # Both hooks run between those of `attach`, which are global and come later. A hook of this optimizer after
            # its step would make the node suspect that the script writes weights.
            self.optimizer.register_step_pre_hook(self._optimizer_begins)
            register_optimizer_step_post_hook(self._optimizer_ends)

    def step(self) -> None:
        """Takes an optimizer step. Work that the last round has left in the GPU's queue comes before its time."""
        self._synchronize()
        end = time.monotonic() + self._step_s - self._advance_s
        if self._device is None:
            self._imitate_passes()
        else:
            features, targets = torch.randn(2, _BATCH, self.model.width, device=self._device)
            ((self.model(features) - targets).square().sum() / _BATCH).backward()
        time.sleep(max(0.0, end - time.monotonic()))
        self.optimizer.step()
        self.optimizer.zero_grad()
        self._steps += 1

    def mark(self, rounds: int) -> Mark:
        """Returns the totals after so many rounds."""
        self._synchronize()
        self._sent |= _acknowledged_bytes()
        seconds, cpu_s = time.monotonic() - self._advance_s, time.process_time() - self._optimizer_cpu_s
        return Mark(rounds, self._steps, seconds, cpu_s, sum(self._sent.values()), peak_bytes(), self._name)

    def _imitate_passes(self) -> None:
        for layer in [*self.model][self._steps % _PARTS :: _PARTS]:
            for weights in layer.parameters():
                first = int(torch.randint(len(self._noise) // 2, ()))
                weights.grad = self._noise[first : first + weights.numel()].view_as(weights)

    def _optimizer_begins(self, *_: object) -> None:
        self._began = time.monotonic(), time.thread_time()

    def _optimizer_ends(self, optimizer: object, *_: object) -> None:
        if optimizer is self.optimizer:
            self._synchronize()
            self._advance_s = min(self._step_s, time.monotonic() - self._began[0])
            self._optimizer_cpu_s += time.thread_time() - self._began[1]

    def _synchronize(self) -> None:
        if self._gpu is not None:
            torch.cuda.current_stream(self._gpu).synchronize()


def _acknowledged_bytes() -> dict[int, int]:
    """Returns the bytes that each TCP socket of this process has delivered, by its inode. Only Linux counts them."""
    found = {}
    for path in Path("/proc/self/fd").glob("*"):
        with suppress(OSError, struct.error):
            if stat.S_ISSOCK((status := path.stat()).st_mode):
                with socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as copy:
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
                (found[status.st_ino],) = _BYTES_ACKED.unpack(info)
    return found


def _device_of(index: int) -> torch.device | None:
    """Deals the machine's GPUs out to the sites. It returns None if there is no GPU."""
    if not torch.cuda.is_available():
        return None
    torch.cuda.set_device(device := torch.device("cuda", index % torch.cuda.device_count()))
    return device


def create_network(_: Connection, workload: Workload, arguments: Sequence[str]) -> None:
    """Runs `p2pnode init` with these arguments. The script describes itself in this process, which saves its start."""

    def run_script(_command: object, variables: Mapping[str, str], *_: object) -> int:
        with patch.dict(os.environ, variables), suppress(SystemExit):
            site = Site(workload, 0, _device_of(0))
            with attach(site.model, site.optimizer, steps=STEPS) as network:
                while not network.finished:
                    site.step()
        return 0

    sys.argv = ["p2pnode", "init", *arguments, "--", sys.executable, __file__]
    with patch(_RUN_SCRIPT, run_script):
        cli.run(time.time())


def train_attached(marks: Connection, workload: Workload, index: int, home: Path) -> None:
    """Trains with the node of this home, and sends a `Mark` after each round."""
    os.environ[environment.HOME] = str(home)
    site = Site(workload, index, _device_of(index))
    with attach(site.model, site.optimizer, steps=STEPS) as network:
        rounds = network.round
        while not network.finished:
            site.step()
            if network.round != rounds:
                marks.send(site.mark(rounds := network.round))


def train_with_torch(
    marks: Connection, workload: Workload, index: int, sites: int, local_steps: int, store: Path, interface: str
) -> None:
    """Trains as a rank of local SGD until the process is ended, and sends a `Mark` after each round.

    A round ends with one all-reduce of all weights in float16. The ranks meet in the file `store`, and use TCP over
    the network interface of this name.
    """
    os.environ["GLOO_SOCKET_IFNAME"] = interface
    site = Site(workload, index, _device_of(index))
    distributed.init_process_group("gloo", init_method=store.as_uri(), rank=index, world_size=sites)
    tensors = [each.detach() for each in site.model.parameters()]
    for rounds in count(1):
        for _ in range(local_steps):
            site.step()
        flat = torch.cat([each.half().view(-1) for each in tensors])
        distributed.all_reduce(flat)
        for weights, total in zip(tensors, flat.split_with_sizes([each.numel() for each in tensors]), strict=True):
            weights.copy_(total.view_as(weights)).div_(sites)
        marks.send(site.mark(rounds))
