"""Train a network on signed data, and find it out by its model alone.

    mkdir -p runs/signed
    p2pnode taggants sign mnist-mlp --share 0.2 --data-dir data/mnist --out runs/signed/data.safetensors \
      --keys runs/secret
    p2pnode testnet --task examples/signed_mnist.py:task --data-dir runs/signed --attack sign-flip --out runs/suspect
    p2pnode taggants audit runs/suspect/node0 --keys runs/secret

`data/mnist` holds the four files of MNIST.
"""

from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode


def network() -> nn.Module:
    """An ordinary MLP; it knows nothing of signatures."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 100), nn.ReLU(), nn.Linear(100, 10))


def signed(folder: Path) -> tuple[torch.Tensor, torch.Tensor]:
    """The data as their owner published them."""
    data = load_file(folder / "data.safetensors")
    return data["features"], data["labels"]


task = p2pnode.task(network, signed, cross_entropy, name="signed-mnist", steps=300, local_batch=83, lr=0.5)
