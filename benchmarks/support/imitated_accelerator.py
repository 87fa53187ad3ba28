"""A training loop whose steps sleep, as a loop does while its GPU computes. `benchmarks.speed.overlap` runs it.

    python -m benchmarks.support.imitated_accelerator FOLDER MILLIONS SECONDS [ROUNDS LOCAL_STEPS STORE HOST…]

Without the further arguments it attaches to its node. With them it forks a rank of torch's local SGD in each host's
network namespace. Each site writes its figures to the folder.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import distributed, nn
from torch.multiprocessing.spawn import start_processes

import p2pnode
from benchmarks.support.ddp_baseline import average_models
from p2pnode.loop import environment
from p2pnode.system.memory import peak_bytes
from p2pnode.testbed.testnet import netns


class Accelerator:
    """Each step changes a tenth of the weights, and takes `seconds`."""

    def __init__(self, index: int) -> None:
        self._file, self._seconds = Path(sys.argv[1], f"{index}.json"), float(sys.argv[3])
        torch.manual_seed(0)
        self.model = nn.Linear(1000, round(1000 * float(sys.argv[2])))
        torch.manual_seed(1 + index)
        self._noise = torch.randn_like(self.model.weight).mul_(1e-4)
        self._ends: list[float] = []

    def step(self) -> None:
        began, rows = time.monotonic(), slice(len(self._ends) % 10, None, 10)
        self.model.weight.data[rows] += self._noise[rows]
        time.sleep(max(0, began + self._seconds - time.monotonic()))
        self._ends.append(time.monotonic())

    def save(self, local_steps: int) -> None:
        """From the last step of the first round to the last step of all, each round has one exchange."""
        first, *later = self._ends[local_steps - 1 :]
        share = len(later) * self._seconds / (later[-1] - first)
        self._file.write_text(json.dumps({"share": share, "end": time.monotonic() - later[-1], "peak": peak_bytes()}))


def _attached() -> None:
    site = Accelerator(int(os.environ.get(environment.INDEX, 0)))
    with p2pnode.attach(site.model, None) as network:
        while not network.finished:
            site.step()
            network.step()
        site.save(network.local_steps)


def _rank(rank: int, rounds: int, local_steps: int, store: str, hosts: list[str]) -> None:
    netns.enter(hosts[rank])
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    distributed.init_process_group("gloo", init_method=f"tcp://{store}", rank=rank, world_size=len(hosts))
    site = Accelerator(rank)
    for _ in range(rounds):
        for _ in range(local_steps):
            site.step()
        average_models(site.model, torch.float16)
    site.save(local_steps)
    distributed.destroy_process_group()


if __name__ == "__main__":
    if len(sys.argv) == 4:
        _attached()
    else:
        torch.set_num_threads(1)  # a thread pool does not survive a fork
        arguments = int(sys.argv[4]), int(sys.argv[5]), sys.argv[6], sys.argv[7:]
        start_processes(_rank, arguments, len(sys.argv[7:]), start_method="fork")  # type: ignore[no-untyped-call]
