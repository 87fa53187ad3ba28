"""A training script for benchmarks. It attaches if it has a home, and writes its speed and memory to a folder.

Arguments: the folder, the model, the batch size, the optimizer steps, and `attach` or `fit`.
"""

import json
import os
import sys
import time
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import StackDataset

import p2pnode
from benchmarks.support import memory
from p2pnode.config.site.home import Home
from p2pnode.loop import environment

TOKENS = 20


def build(name: str, samples: int) -> tuple[nn.Module, dict[str, Tensor]]:
    """The model, and its arguments for random samples."""
    if name == "mlp":
        return nn.Sequential(nn.Linear(64, 1024), nn.ReLU(), nn.Linear(1024, 64)), {"input": torch.randn(samples, 64)}
    if name == "wide":
        return nn.Sequential(nn.Linear(3000, 2000), nn.ReLU(), nn.Linear(2000, 8)), {
            "input": torch.randn(samples, 3000)
        }
    library, ids = import_module("transformers"), torch.randint(30000, (samples, TOKENS))
    library.logging.set_verbosity_error()
    library.logging.disable_progress_bar()
    if name == "minilm":
        encoder = library.AutoModelForSequenceClassification.from_pretrained("sentence-transformers/all-MiniLM-L6-v2")
        return encoder, {"input_ids": ids, "labels": torch.randint(2, (samples,))}
    model = library.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    if name == "lora":
        peft = import_module("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", r=8, fan_in_fan_out=True))
    return model, {"input_ids": ids, "labels": ids}


def loss(outputs: Any, _: object = None) -> Tensor:  # noqa: ANN401  as the model returns them
    value: Tensor = outputs.square().mean() if isinstance(outputs, Tensor) else outputs.loss
    return value


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=1e-4, fused=True)


def together(folder: Path) -> float:
    """Wait for all loops, and return the time."""
    if environment.PROBE not in os.environ:
        (folder / f"{os.getpid()}.ready").touch()
        while len(list(folder.glob("*.ready"))) < int(os.environ[environment.NODES]):
            time.sleep(0.05)
    return time.perf_counter()


def by_loop(folder: Path, model: nn.Module, data: dict[str, Tensor], batch: int, steps: int) -> float:
    """Train, and return the steps per second."""
    optimizer = adamw(model)
    with p2pnode.attach(model, optimizer, steps=steps) if environment.HOME in os.environ else nullcontext() as network:
        taken, began = 0, together(folder)
        while taken < steps and not (network and network.finished):
            torch.autograd.backward(loss(model(**{key: rows[taken * batch :][:batch] for key, rows in data.items()})))
            optimizer.step()
            optimizer.zero_grad()
            taken += 1
    return taken / (time.perf_counter() - began)


def by_fit(folder: Path, model: nn.Module, data: dict[str, Tensor], batch: int, steps: int) -> float:
    """As `by_loop`, but the time includes the node's start and its evaluation."""
    columns: dict[str, Any] = data
    train, test = StackDataset(**columns), StackDataset(**{key: rows[:batch] for key, rows in columns.items()})
    began, metric = together(folder), (lambda outputs, _: -loss(outputs)) if "input" in data else None
    p2pnode.fit(model, train, loss, os.environ[environment.HOME], test=test, metric=metric, optimizer=adamw)
    return steps / (time.perf_counter() - began)


def main(folder: Path, name: str, batch: int, steps: int, way: str) -> None:
    torch.manual_seed(index := int(os.environ.get(environment.INDEX, 0)))
    model, data = build(name, batch * steps)
    fits = way == "fit" and environment.HOME in os.environ and environment.PROBE not in os.environ
    if fits:
        config = Home(Path(os.environ[environment.HOME])).config
        config.write_text(f"local_batch = {batch}\n{config.read_text()}")
    speed = (by_fit if fits else by_loop)(folder, model.train(), data, batch, steps)
    (folder / f"{index}.json").write_text(json.dumps({"speed": speed, "peak": memory.peak()}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5])
