from dataclasses import replace

import pytest
import torch

from benchmarks.attacks.sorted_labels import HONEST, SEED, arranged
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.task import build

pytestmark = pytest.mark.long


def test_each_honest_node_gets_one_label():
    labels = torch.arange(1000) % 10
    order = arranged(labels, HONEST + 2)
    task = replace(build("digits", None), train=Samples((order[:, None], labels[order])))
    for node in range(HONEST):
        assert task.train.labels[task.part(node, HONEST + 2, SEED, None)].tolist() == [node] * 80
