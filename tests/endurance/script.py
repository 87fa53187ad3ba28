"""The training script of each site: a small MLP with BatchNorm, Adam and a cosine schedule, on seeded classes.

It saves its optimizer, and resumes its schedule and its data from the network's position. If its home has a file
`poison`, it deletes that file, and puts a NaN into its batch.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from p2pnode.loop import environment

FEATURES, CLASSES, CLUSTERS, HIDDEN = 16, 4, 32, 32
TRAIN, TEST, BATCH = 20_000, 10_000, 32
"""The test samples measure an accuracy to 0.4 points."""

RATE = 0.01
SAVE_EVERY = 100
"""The optimizer steps between two checkpoints."""

seed, index = int(os.environ[environment.SEED]), int(os.environ.get(environment.INDEX, 0))
checkpoint, poison = (Path(os.environ[environment.HOME], name) for name in ("script.pt", "poison"))

torch.manual_seed(seed)
clusters = torch.randint(CLUSTERS, (TRAIN + TEST,))  # Each class has several clusters, which overlap.
points = 0.9 * torch.randn(CLUSTERS, FEATURES)[clusters] + torch.randn(TRAIN + TEST, FEATURES)
labels = clusters % CLASSES
own = list(p2pnode.shard(labels[:TRAIN]))
data = TensorDataset(points[own], labels[own])
model = nn.Sequential(nn.Linear(FEATURES, HIDDEN), nn.BatchNorm1d(HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, CLASSES))
optimizer = torch.optim.Adam(model.parameters(), RATE, fused=True)
if checkpoint.exists():
    optimizer.load_state_dict(torch.load(checkpoint))


class Shuffled:
    """The batches of an epoch from a given one on, as indices. The epoch fixes their order."""

    epoch, done = 0, 0

    def __len__(self) -> int:
        return len(data) // BATCH

    def __iter__(self) -> Iterator[Tensor]:
        order = torch.randperm(len(data), generator=torch.Generator().manual_seed(hash((seed, index, self.epoch))))
        return iter(order.split(BATCH)[self.done : len(self)])


def evaluate(model: nn.Module) -> dict[str, float]:
    outputs, truth = model(points[TRAIN:]), labels[TRAIN:]
    return {
        "loss": nn.functional.cross_entropy(outputs, truth).item(),
        "accuracy": (outputs.argmax(1) == truth).float().mean().item(),
        "samples": TEST,
    }


def save() -> None:
    torch.save(optimizer.state_dict(), partial := checkpoint.with_suffix(".partial"))
    partial.replace(checkpoint)


batches = Shuffled()
loader = DataLoader(data, batch_size=None, sampler=batches)

with p2pnode.attach(model, optimizer, evaluate=evaluate) as network:
    schedule, length = None, 0
    while not network.finished:
        batches.epoch, batches.done = divmod(step := network.global_step, len(loader))
        for x, y in loader:
            if schedule is None or length != network.rounds * network.local_steps:
                length, optimizer.param_groups[0]["lr"] = network.rounds * network.local_steps, RATE
                schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
            while schedule.last_epoch < step:
                schedule.step()
            if poison.exists():
                poison.unlink()
                x[0, 0] = torch.nan
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            step += 1
            if step % SAVE_EVERY == 0:
                save()
            if network.finished or step != network.global_step:  # The site has missed rounds.
                break

state = [*model.buffers(), *(value for entry in optimizer.state.values() for value in entry.values())]
assert all(value.isfinite().all() for value in state), "the optimizer or the statistics still have a NaN"
