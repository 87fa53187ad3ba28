"""A task of ten million parameters whose steps take little time, so that its rounds measure the links."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

import p2pnode

FEATURES, HIDDEN, CLASSES = 3152, 3162, 10


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(FEATURES, HIDDEN), nn.Tanh(), nn.Linear(HIDDEN, CLASSES))


def data() -> TensorDataset:
    features = torch.randn(512, FEATURES, generator=torch.Generator().manual_seed(0))
    return TensorDataset(features, features[:, :CLASSES].argmax(1))


task = p2pnode.task(model, data, nn.functional.cross_entropy, lr=0.01)
