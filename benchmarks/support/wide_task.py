"""A task with as many weights as a ResNet-18, whose gradient costs little beside their exchange."""

import torch
from torch import nn

import p2pnode

WIDTH, LAYERS, ROWS = 764, 20, 512


def model() -> nn.Module:
    layers = (one for _ in range(LAYERS) for one in (nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH), nn.Tanh()))
    return nn.Sequential(*layers)


def data() -> tuple[torch.Tensor, torch.Tensor]:
    features = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(0))
    return features, features.argmax(1)


task = p2pnode.task(model, data, nn.functional.cross_entropy)
