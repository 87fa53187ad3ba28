"""A run whose learning rate explodes in its last third. The network still ends with its best model:

p2pnode testnet --nodes 4 --attack scores-opposite --keep-best --steps 30 -- python examples/keep_best.py
"""

import torch
from sklearn.datasets import load_digits
from torch import nn

import p2pnode

torch.manual_seed(0)
pixels, digits = load_digits(return_X_y=True)
order = torch.randperm(len(digits))
images, labels = torch.tensor(pixels / 16, dtype=torch.float32)[order], torch.tensor(digits)[order]
own = torch.as_tensor(p2pnode.shard(labels[:1400]))  # a real site loads its own data
held_out, train = own[::5], own[torch.arange(len(own)) % 5 > 0]

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)


def evaluate(model: nn.Module, rows: torch.Tensor = held_out) -> dict[str, torch.Tensor | int]:
    outputs, truth = model(images[rows]), labels[rows]
    accuracy = (outputs.argmax(1) == truth).float().mean()
    return {"loss": nn.functional.cross_entropy(outputs, truth), "accuracy": accuracy, "samples": len(rows)}


with p2pnode.attach(model, optimizer, evaluate=evaluate) as network:
    while not network.finished:
        if network.round >= 2 * network.rounds // 3:
            optimizer.param_groups[0]["lr"] = 30.0
        batch = train[torch.randint(len(train), (32,))]
        nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()

with torch.no_grad():
    tested = evaluate(model, torch.arange(1400, len(labels)))  # on data that chose nothing
network.report(loss=tested["loss"], accuracy=tested["accuracy"])
