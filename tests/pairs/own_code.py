"""The user's code in the search of pairs: two tasks, and, when it runs, a script with its own loop."""

import os
import sys

import torch
from torch import nn

import p2pnode


def samples(count, seed):
    """Features and two classes of unequal size, which overlap."""
    generator = torch.Generator().manual_seed(seed)
    features = 1 + 2 * torch.randn(count, 4, generator=generator)
    return features, (features[:, 0] + 3 * torch.randn(count, generator=generator) > 2).long()


def model():
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))


def data(folder):
    return samples(401, 0 if folder is None else int((folder / "seed.txt").read_text(encoding="utf-8")))


split = p2pnode.task(model, data, nn.functional.cross_entropy, test=samples(60, 1), name="split")
unsplit = p2pnode.task(model, data, nn.functional.cross_entropy, test=samples(60, 1), name="unsplit", shared=False)


def train(balanced):
    torch.manual_seed(0)
    (features, labels), (held_out, truth) = data(None), samples(60, 1)
    own = torch.as_tensor(p2pnode.shard(labels))[3 * int(os.environ["P2PNODE_INDEX"]) :]  # sites differ in size
    features, labels, module = features[own], labels[own], model()
    loss = p2pnode.balance(labels)[1] if balanced else nn.functional.cross_entropy
    optimizer = torch.optim.Adam(module.parameters(), lr=p2pnode.setting("lr", 0.05))

    def evaluate(trained):
        return {"loss": nn.functional.cross_entropy(trained(held_out), truth)}

    with p2pnode.attach(module, optimizer, evaluate=evaluate, samples=len(labels)) as network:
        while not network.finished:
            batch = torch.randint(len(labels), (16,))
            loss(module(features[batch]), labels[batch]).backward()
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    train("balanced" in sys.argv)
