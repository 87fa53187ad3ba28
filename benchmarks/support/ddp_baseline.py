"""torch's DDP over gloo: the same task and batch, without Byzantine tolerance.

`python -m benchmarks.support.ddp_baseline RUN`, with a `Run` as JSON, forks one process with one thread per rank. It
prints an `Outcome` as JSON. Warm-up steps and evaluations do not count.
"""

import json
import sys
import time
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path

import torch
from torch import distributed, nn
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel

from p2pnode.training.datasets.partition import batch
from p2pnode.training.tasks.task import Task
from p2pnode.training.tasks.user_task import load_task

LR, MOMENTUM = 0.05, 0.9

_WARM_STEPS = 3
_EVALUATE_EVERY = 10
_TIMEOUT = timedelta(seconds=120)


@dataclass(frozen=True, slots=True)
class Run:
    """What to run.

    Args:
        task, data_dir: the learning task, and its files.
        world: ranks.
        batch: samples of a rank in a step.
        steps: most steps.
        store: host:port where the ranks meet. `run_ddp` chooses it.
        accuracy: ends the run once the model is so accurate on the test set.
        channels_last: the layout of the convolutions.
        evaluate: whether to measure the last model's accuracy.
        lr, momentum, alpha, seed: as in a genesis.
    """

    task: str
    data_dir: Path | str | None
    world: int
    batch: int
    steps: int
    store: str = ""
    accuracy: float | None = None
    channels_last: bool = False
    evaluate: bool = False
    lr: float = LR
    momentum: float = MOMENTUM
    alpha: float | None = None
    seed: int = 0


@dataclass(frozen=True, slots=True)
class Outcome:
    """The seconds of a step, or those until the model was accurate enough; and its accuracy if the run evaluates it."""

    seconds: float
    accuracy: float | None


def main() -> None:
    """Run all ranks, and fail if one of them does."""
    run = Run(**json.loads(sys.argv[1]))
    torch.set_num_threads(1)  # a thread pool does not survive a fork
    task = load_task(run.task, Path(run.data_dir) if run.data_dir else None)
    start_processes(_train, (run, task), run.world, start_method="fork")  # type: ignore[no-untyped-call]


def _train(rank: int, run: Run, task: Task) -> None:
    distributed.init_process_group(
        "gloo", init_method=f"tcp://{run.store}", rank=rank, world_size=run.world, timeout=_TIMEOUT
    )
    model = task.model(run.seed)
    if run.channels_last:
        model.to(memory_format=torch.channels_last)
    model = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=run.lr, momentum=run.momentum)
    part = task.part(rank, run.world, run.seed, run.alpha)
    evaluating = 0.0
    for step in range(_WARM_STEPS + run.steps):
        if step == _WARM_STEPS:
            began = time.perf_counter()
        rows = part[batch(len(part), run.batch, run.seed, rank, step)]
        optimizer.zero_grad()
        features, labels = task.train.take(rows)
        loss = task.loss(model(features), labels)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        if run.accuracy is not None and step > _WARM_STEPS and (step + 1) % _EVALUATE_EVERY == 0:
            paused = time.perf_counter()
            enough = torch.tensor(rank == 0 and _accuracy(model, task) >= run.accuracy)
            distributed.broadcast(enough, 0)
            evaluating += time.perf_counter() - paused
            if enough:
                break
    else:
        if run.accuracy is not None:
            sys.exit(f"torch did not reach an accuracy of {run.accuracy:g} in {run.steps} steps")
    distributed.barrier()
    if rank == 0:
        seconds = time.perf_counter() - began - evaluating
        accuracy = _accuracy(model, task) if run.evaluate else None
        print(json.dumps(asdict(Outcome(seconds if run.accuracy is not None else seconds / run.steps, accuracy))))
    distributed.destroy_process_group()


def _accuracy(model: nn.Module, task: Task) -> float:
    with torch.no_grad():
        features, labels = task.test.take(torch.arange(len(task.test)))
        return float((model(features).argmax(1) == labels).float().mean())


if __name__ == "__main__":
    main()
