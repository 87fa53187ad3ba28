r"""Sites with very different classes: Fashion-MNIST at 14×14 and a small MLP.

    p2pnode testnet --recipe consensus --task examples/non_iid.py:task --data-dir data/fashion-mnist \
      --nodes 5 --alpha 0.1

The folder holds the four .gz files of https://github.com/zalandoresearch/fashion-mnist.
"""

import gzip
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn

import p2pnode


def read(part: str, folder: Path) -> tuple[Tensor, Tensor]:
    def values(name: str, header: int) -> Tensor:
        content = gzip.decompress(Path(folder, f"{part}-{name}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(content), dtype=torch.uint8, offset=header)

    images = values("images-idx3", 16).view(-1, 1, 28, 28).div(255).sub_(0.29).div_(0.35)
    return nn.functional.avg_pool2d(images, 2).flatten(1), values("labels-idx1", 8).long()


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 10))


task = p2pnode.task(net, partial(read, "train"), nn.functional.cross_entropy, test=partial(read, "t10k"), steps=50)
