"""Writes a script's source text. Its only free names are `attach` and `DEVICE`, which `runs.py` provides."""

import re
from string import Template
from textwrap import indent

from tests.oracle.parts import SLOTS

TEMPLATE = """\
import copy, importlib, io, math, threading, weakref
from concurrent.futures import Future
from functools import partial
from unittest.mock import patch

import torch
from torch import nn
from torch.func import functional_call, grad, vmap
from torch.nn.functional import mse_loss
from torch.nn.utils import parametrizations
from torch.optim.swa_utils import AveragedModel
from torch.utils.checkpoint import checkpoint

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.head = nn.Linear(4, 8), nn.Linear(8, 8), nn.Linear(8, 1)
        $init

    def features(self, x):
        $ids
        $inputs
        h = self.first(x).tanh()
        $hidden
        return $second.tanh()

    def forward(self, x):
        return self.head(self.features(x))

def batch():
    x = torch.randn(16, 4, device=DEVICE)
    return x, x.sum(1, keepdim=True).tanh() + x[:, :1] / 2

def loss_of(x, y):
    return $loss

$definitions

torch.manual_seed($seed)
held_x, held_y = batch()
with DEVICE:
    core = Net()
model = $model
net = $net
optimizer = $optimizer
NAMES = [name for name, _ in model.named_parameters(remove_duplicate=False)]
kept, replicas = {}, []
$setup

def train(network):
    $inside
    for step in range(1, $steps + 1):
        x, y = batch()
        $before_pass
        $step
        optimizer.zero_grad()
        if step == $steps:
            break  # the final model replaces what a script writes after its last step
        $after_step

def main():
    with attach($attached, optimizer$options) as network:
        $train

$main
"""

DEFAULTS = {
    "second": "self.second(h)",
    "loss": "mse_loss($call, y)",
    "call": "net(x)",
    "model": "core",
    "net": "model",
    "attached": "model",
    "optimizer": "torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.5)",
    "options": "",
    "step": "loss = loss_of(x, y)\n$before_backward\nloss.backward()\n$before_step\noptimizer.step()",
    "train": "train(network)",
    "main": "main()",
}

PLACES = ("init", "ids", "inputs", "hidden", "definitions", "setup", "inside")


def source_of(script):
    values = DEFAULTS | {"seed": str(script.seed), "steps": str(script.steps)}
    for part in script.parts:
        values |= part.sets
    values |= {place: _added(script, place) for place in PLACES}
    values |= {slot: "\n".join(_scheduled(action) for _, action in script.actions(slot)) for slot in SLOTS}
    text = TEMPLATE
    for _ in range(2):  # values have places, too
        text = re.sub(r"(?m)^( *)\$(\w+)\n", lambda found: _block(values[found[2]], found[1]), text)
    return Template(Template(text).substitute(values)).substitute(values)


def _added(script, place):
    """Several parts may need the same definition."""
    added = [part.adds.get(place, ()) for part in script.parts]
    texts = dict.fromkeys(text.strip() for each in added for text in ([each] if isinstance(each, str) else each))
    return ("\n\n" if place == "definitions" else "\n").join(texts)


def _scheduled(action):
    condition, code = action.schedule.condition, action.code.strip()
    return f"if {condition}:\n{indent(code, '    ')}" if condition else code


def _block(text, margin):
    return indent(text.strip(), margin) + "\n" if text else ""
