"""The task of the sets on Fashion-MNIST: an MLP with 64 hidden units, on images of 14 by 14 pixels."""

from functools import cache
from pathlib import Path

from torch import nn
from torch.nn import functional

import p2pnode
from benchmarks.quality.data import Samples, images

ROUNDS = 50

_MEAN, _DEVIATION = 0.29, 0.35


@cache
def _halved(folder: Path, name: str, count: int) -> Samples:
    pixels, labels = images.__wrapped__(folder, name, count)  # its cache would keep the large images
    return (functional.avg_pool2d(pixels.view(-1, 1, 28, 28), 2) - _MEAN) / _DEVIATION, labels


def train(folder: Path) -> Samples:
    return _halved(folder, "train", 60_000)


def test(folder: Path) -> Samples:
    return _halved(folder, "t10k", 10_000)


def model() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 10))


task = p2pnode.task(model, train, functional.cross_entropy, test=test, name="small-fashion", steps=ROUNDS, lr=0.01)
