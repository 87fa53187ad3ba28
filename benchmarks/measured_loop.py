"""A training script for `benchmarks.loops`. It attaches if it has a home, and writes its speed and memory to a folder.

Arguments: the folder, the model, the batch size and the optimizer steps.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path

import torch
from torch import Tensor, nn

import p2pnode
from benchmarks import memory
from p2pnode.loop import environment

TOKENS = 20


def build(name: str, batch: int) -> tuple[nn.Module, Callable[[], Tensor]]:
    """The model, and the loss of a random batch."""
    if name == "mlp":
        mlp = nn.Sequential(nn.Linear(64, 1024), nn.ReLU(), nn.Linear(1024, 64))
        return mlp, lambda: mlp(torch.randn(batch, 64)).square().mean()
    library = import_module("transformers")
    if name == "minilm":
        encoder = library.AutoModelForSequenceClassification.from_pretrained("sentence-transformers/all-MiniLM-L6-v2")
        return encoder, lambda: encoder(torch.randint(30000, (batch, TOKENS)), labels=torch.randint(2, (batch,))).loss
    model = library.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    if name == "lora":
        peft = import_module("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", r=8, fan_in_fan_out=True))
    return model, lambda: model(ids := torch.randint(50000, (batch, TOKENS)), labels=ids).loss


def main(folder: Path, name: str, batch: int, steps: int) -> None:
    index, nodes = int(os.environ.get(environment.INDEX, 0)), int(os.environ.get(environment.NODES, 1))
    torch.manual_seed(index)
    model, loss = build(name, batch)
    optimizer = torch.optim.AdamW(model.train().parameters(), lr=1e-4, fused=True)
    with p2pnode.attach(model, optimizer, steps=steps) if environment.HOME in os.environ else nullcontext() as network:
        if environment.PROBE not in os.environ:  # all loops begin together
            (folder / f"{index}.ready").touch()
            while len(list(folder.glob("*.ready"))) < nodes:
                time.sleep(0.05)
        taken, began = 0, time.perf_counter()
        while taken < steps and not (network and network.finished):
            torch.autograd.backward(loss())
            optimizer.step()
            optimizer.zero_grad()
            taken += 1
    speed = taken / (time.perf_counter() - began)
    (folder / f"{index}.json").write_text(json.dumps({"speed": speed, "peak": memory.peak()}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
