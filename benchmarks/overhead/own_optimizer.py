"""Memory and time of the built-in trainer with AdamW, beside a plain loop. No node runs, so no vector is exchanged."""

import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path

from benchmarks.app import AsJson, Quick, app, report
from benchmarks.support import memory

_LAYERS, _BATCH, _LOCAL_STEPS, _ROUNDS = 21, 32, 8, 3


@dataclass(frozen=True)
class Row:
    """`peak_models` is the peak memory above the imports, in sizes of the model."""

    loop: str
    parameters: int
    peak_models: float | None
    cpu_seconds_per_gradient: float


@app.command()
def own_optimizer(quick: Quick = False, as_json: AsJson = False) -> None:
    """Memory and time of local steps with AdamW, compared with a plain loop."""
    with ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool:
        rows = [pool.submit(_measure, loop, 128 if quick else 1024).result() for loop in ("plain", "trainer")]
    report(rows, as_json, f"AdamW, {_LOCAL_STEPS} local steps")


def _measure(loop: str, width: int) -> Row:
    import torch
    from torch import nn
    from torch.nn.functional import cross_entropy

    from p2pnode.config.genesis import Training
    from p2pnode.config.recipe import Recipe
    from p2pnode.training.tasks.user_task import make_task
    from p2pnode.training.trainer import Trainer

    def network() -> nn.Module:
        return nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.LayerNorm(width)) for _ in range(_LAYERS)))

    def adamw(module: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(module.parameters(), 1e-5, fused=True)

    torch.set_num_threads(1)
    adamw(nn.Linear(1, 1)).step()  # imports a compiler
    features, labels = torch.randn(_BATCH, width), torch.arange(_BATCH)
    before = memory.forget_peak()
    with tempfile.TemporaryDirectory() as home:
        if loop == "plain":
            module = network()
            optimizer, began = adamw(module), time.process_time()
            for _ in range(_ROUNDS * _LOCAL_STEPS):
                optimizer.zero_grad()
                torch.autograd.backward(cross_entropy(module(features), labels))
                optimizer.step()
        else:
            task = make_task("mlp", network, (features, labels), cross_entropy, optimiser=adamw)
            training = Training(steps=_ROUNDS, local_batch=_BATCH, momentum=0.0, lr=1.0)
            recipe = Recipe("", (), local_steps=_LOCAL_STEPS)
            trainer = Trainer(task, labels, 0, 0, training, recipe, "cpu", home=Path(home))
            module, began = trainer.module, time.process_time()
            for t in range(_ROUNDS):
                trainer.adopt(trainer.step(t))
            trainer.state(copied=False)
    seconds, parameters = time.process_time() - began, sum(each.numel() for each in module.parameters())
    peak = None if before is None else (memory.peak() - before) / (4 * parameters)
    return Row(loop, parameters, peak, seconds / (_ROUNDS * _LOCAL_STEPS))
