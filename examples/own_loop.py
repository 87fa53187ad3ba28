"""A plain PyTorch loop that joins a network. It needs no download.

    p2pnode testnet --nodes 4 --attack ipm=10 --alpha 0.5 --steps 30 -- python examples/own_loop.py

One of the four sites is Byzantine. A site with two processes, as it would have with two GPUs:

    P2PNODE_HOME=HOME torchrun --standalone --nproc-per-node 2 examples/own_loop.py
"""

from itertools import islice

import torch
from sklearn.datasets import load_digits
from torch import distributed, nn
from torch.utils.data import DataLoader, DistributedSampler, Subset, TensorDataset

import p2pnode

torch.manual_seed(0)
pixels, digits = load_digits(return_X_y=True)
order = torch.randperm(len(digits))
images, labels = torch.tensor(pixels / 16, dtype=torch.float32)[order], torch.tensor(digits)[order]
data = Subset(TensorDataset(images, labels), p2pnode.shard(labels[:1400]))  # a real site loads its own data

model, sampler = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)), None
if distributed.is_torchelastic_launched():
    distributed.init_process_group()
    model, sampler = nn.parallel.DistributedDataParallel(model), DistributedSampler(data)
loader = DataLoader(data, batch_size=32, shuffle=sampler is None, sampler=sampler, generator=torch.Generator())
optimizer = torch.optim.AdamW(model.parameters(), lr=p2pnode.setting("lr", 0.003))


def evaluate(model: nn.Module) -> dict[str, torch.Tensor]:
    """Score a model on the held-out images."""
    outputs, truth = model(images[1400:]), labels[1400:]
    return {
        "loss": nn.functional.cross_entropy(outputs, truth),
        "accuracy": (outputs.argmax(1) == truth).float().mean(),
    }


with p2pnode.attach(model, optimizer, evaluate=evaluate) as network:
    while not network.finished:
        epoch, done = divmod(network.global_step, len(loader))  # after a restart, the site goes on with its next batch
        loader.generator.manual_seed(epoch)
        if sampler is not None:
            sampler.set_epoch(epoch)
        for x, y in islice(loader, done, None):
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

if distributed.is_initialized():
    distributed.destroy_process_group()
