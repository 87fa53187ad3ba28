"""Reads the public data sets of the workloads: MNIST, Fashion-MNIST, Banking77 and Tiny Shakespeare."""

import csv
import gzip
import json
import re
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from p2pnode.errors import ConfigError

Samples = tuple[Tensor, Tensor]
"""The inputs and the targets, with one row for each sample."""

LAYOUT = (
    "mnist/ and fashion-mnist/ with their four *-ubyte.gz files, banking77/ with train.csv, test.csv and "
    "categories.json, and shakespeare/input.txt"
)

TRAINING_IMAGES = 20_000

TOKENS = 32
"""A question or a passage has this many words or letters."""


@cache
def images(folder: Path, name: str, count: int) -> Samples:
    """Returns the first images of an IDX file as rows of 784 numbers from 0 to 1, and their labels."""

    def read(kind: str, header: int, width: int) -> Tensor:
        with gzip.open(_existing(folder / f"{name}-{kind}-ubyte.gz")) as file:
            return torch.tensor(np.frombuffer(file.read(header + count * width), np.uint8, offset=header))

    return read("images-idx3", 16, 784).view(-1, 784) / 255, read("labels-idx1", 8, 1).long()


def image_sets(folder: Path, tests: int = 10_000) -> tuple[Samples, Samples]:
    """Returns the training and the test images of MNIST or Fashion-MNIST."""
    return images(folder, "train", TRAINING_IMAGES), images(folder, "t10k", tests)


@cache
def question_sets(folder: Path) -> tuple[Samples, Samples, int]:
    """Returns the training and the test questions of Banking77 as indices of words, and the number of indices.

    The index 0 pads a question, and stands for each word that no training question has.
    """
    intents = json.loads(_existing(folder / "categories.json").read_bytes())

    def read(name: str) -> tuple[list[list[str]], Tensor]:
        with _existing(folder / f"{name}.csv").open(newline="", encoding="utf-8") as file:
            rows = list(csv.DictReader(file))
        questions = [re.findall(r"[a-z]+", row["text"].lower()) for row in rows]
        return questions, torch.tensor([intents.index(row["category"]) for row in rows])

    train, test = read("train"), read("test")
    index = {word: i + 1 for i, word in enumerate(sorted({word for question in train[0] for word in question}))}

    def encoded(questions: list[list[str]], labels: Tensor) -> Samples:
        rows = [([index.get(word, 0) for word in question] + [0] * TOKENS)[:TOKENS] for question in questions]
        return torch.tensor(rows), labels

    return encoded(*train), encoded(*test), len(index) + 1


@cache
def passage_sets(folder: Path) -> tuple[Samples, Samples]:
    """Returns the training and the test passages of a text, each with its next letters. Every fortieth is a test."""
    letters = np.unique(np.fromfile(_existing(folder / "input.txt"), np.uint8), return_inverse=True)[1]
    rows = torch.tensor(letters).unfold(0, TOKENS + 1, TOKENS)
    held = torch.arange(len(rows)) % 40 == 0
    train, test = rows[~held], rows[held]
    return (train[:, :-1], train[:, 1:]), (test[:, :-1], test[:, 1:])


def _existing(file: Path) -> Path:
    if not file.is_file():
        raise ConfigError(f"--data-dir: {file} is missing", remedy=f"give a folder that holds {LAYOUT}")
    return file
