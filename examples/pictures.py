"""Train a small convolutional network on your own pictures, which lie in one folder for each class.

Write the names of these folders into CLASSES.

    p2pnode testnet --task examples/pictures.py:task --data-dir scans --nodes 4 --recipe consensus --steps 10
"""

from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import nn

import p2pnode

CLASSES = ["benign", "malignant"]  # the names of the folders, in the same order at every site
SIZE = 32  # each picture is scaled to SIZE × SIZE pixels


def pictures(folder: Path, *, test: bool) -> tuple[torch.Tensor, torch.Tensor]:
    """The pixels and the labels. Every fifth picture of a class belongs to the test set."""
    pixels, labels = [], []
    for label, name in enumerate(CLASSES):
        files = sorted((folder / name).iterdir())
        for number, file in enumerate(each for each in files if each.suffix.lower() in Image.registered_extensions()):
            if (number % 5 == 0) == test:
                with Image.open(file) as picture:
                    pixels.append(np.asarray(picture.convert("RGB").resize((SIZE, SIZE))))
                labels.append(label)
    return torch.tensor(np.stack(pixels)).permute(0, 3, 1, 2) / 127.5 - 1, torch.tensor(labels)


def classifier() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.AdaptiveAvgPool2d(4),
        nn.Flatten(), nn.Linear(32 * 4 * 4, len(CLASSES)),
    )  # fmt: skip


task = p2pnode.task(
    classifier,
    lambda folder: pictures(folder, test=False),
    nn.functional.cross_entropy,
    test=lambda folder: pictures(folder, test=True),
    name="pictures",
    shared=False,  # each site has its own pictures
)
