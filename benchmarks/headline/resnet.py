"""The task of `scripts/bench cifar`: a residual network after arXiv 1512.03385, with projection shortcuts."""

from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pnode
from p2pnode.training.tasks import builtin_data

BLOCKS = 5
"""Each of the three stages has so many blocks, so the depth is 6 · BLOCKS + 2."""

WIDTHS = 16, 32, 64


def _convolution(inputs: int, outputs: int, size: int, stride: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class Block(nn.Module):
    """Two convolutions with a shortcut. A block that widens also halves the resolution."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first, self.second = _convolution(inputs, outputs, 3, stride), _convolution(outputs, outputs, 3, 1)
        self.shortcut = nn.Identity() if stride == 1 else _convolution(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return functional.relu(self.second(functional.relu(self.first(x))) + self.shortcut(x))


def resnet() -> nn.Module:
    widths = [WIDTHS[0], *(width for width in WIDTHS for _ in range(BLOCKS))]
    layers = _convolution(3, WIDTHS[0], 3, 1), nn.ReLU(), *map(Block, widths, widths[1:])
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(WIDTHS[-1], builtin_data.LABELS)
    return nn.Sequential(*layers, *head).to(memory_format=torch.channels_last)


@cache
def _samples(folder: Path) -> list[object]:
    return [one.tensors for one in builtin_data.load("cifar10", folder)]


task = p2pnode.task(
    resnet,
    lambda folder: _samples(folder)[0],
    functional.cross_entropy,
    test=lambda folder: _samples(folder)[1],
    lr=0.03,
)
