"""A small task in a user's own code, and networks that learn it."""

import sys
import sysconfig
from pathlib import Path

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.node.runtime.task_setup import describe_task
from tests.loopback import found_network

INSTALLED = tuple(sysconfig.get_path(kind) for kind in ("stdlib", "platstdlib", "purelib", "platlib"))
"""Folders of libraries, which do not survive a second import."""

CODE = """
import torch
from torch import nn
from torch.utils.data import TensorDataset
import p2pnode

class Net(nn.Module):
    def __init__(self, width=8):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, 2))

    def forward(self, x):
        return self.layers(x)

def data():
    x = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, (x.sum(1) > 0).long())

task = p2pnode.task(Net, data, nn.CrossEntropyLoss(), steps=20, lr=0.05)
"""


@pytest.fixture
def modules_as_before(monkeypatch):
    """Remove what a user's code added to Python's path and modules."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(sys.modules)
    yield
    for name in set(sys.modules) - before:
        file = getattr(sys.modules[name], "__file__", None)
        if file is not None and not file.startswith(INSTALLED) and not name.startswith(("p2pnode", "tests")):
            del sys.modules[name]


def written(folder: Path, name: str = "code_of_somebody") -> Path:
    """Write the code to a file in the folder."""
    file = folder / f"{name}.py"
    file.write_text(CODE)
    return file


def found_own(
    folder: Path, nodes: int, text: str, f: int = 0, *, steps: int = 12, **settings
) -> tuple[Genesis, list[Home]]:
    """The homes of a network on free ports that learns this task or model, as FILE.py:NAME."""
    proposal = describe_task(text, None, 0, None)
    training = {"task": proposal.defaults.name, "model": proposal.model}
    settings = {"task": proposal.source, **settings}
    return found_network(folder, nodes, f, steps=steps, training=training, start=proposal.start, **settings)
