"""Layers whose tensors have no elements. Each returns its input, so a model computes the same without it."""

import warnings
from functools import partial

import torch
from torch import nn


class Holder(nn.Module):
    def __init__(self, role, shape):
        super().__init__()
        tensor = torch.empty(shape, dtype=torch.bfloat16 if "bfloat16" in role else None)
        if "parameter" in role:
            self.tensor = nn.Parameter(tensor, requires_grad="frozen" not in role)
        elif role == "attribute":
            self.tensor = tensor
        else:
            self.register_buffer("tensor", tensor.to_sparse() if "sparse" in role else tensor)

    def forward(self, h):
        return h + self.tensor.sum()


class Branch(nn.Sequential):
    """Passes none of the input's features through its layers."""

    def forward(self, h):
        return h + super().forward(h[:, :0]).sum(1, keepdim=True)


class Unused(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def forward(self, h):
        return h


def pruned():
    with warnings.catch_warnings(action="ignore"):  # Torch warns that it has nothing to initialize.
        return Branch(nn.Linear(0, 3, bias=False), nn.Linear(3, 0))


HOLDERS = {
    f"{role} of shape {shape}": partial(Holder, role, shape)
    for role in ("parameter", "bfloat16 parameter", "frozen parameter", "buffer", "attribute")
    for shape in ((0,), (0, 3), (3, 0), (2, 0, 3))
}

NORM, SPARSE = "BatchNorm without channels", "sparse buffer without entries"

OTHERS = {
    "pruned layers": pruned,
    "LayerNorm without features": lambda: Branch(nn.LayerNorm(0)),
    "Embedding without rows": lambda: Unused(nn.Embedding(0, 3)),
    NORM: lambda: Unused(nn.BatchNorm1d(0)),
    SPARSE: lambda: Unused(Holder(SPARSE, (0, 3))),
}

LAYERS = HOLDERS | OTHERS


def draw(chance):
    """Returns the name of a layer."""
    return chance.choice(list(chance.choice((HOLDERS, OTHERS))))
