"""Runs one network twice, on the CPU and on GPUs. The imitated GPUs round as the CPU does, so the weights are equal."""

import re
import shutil
from dataclasses import asdict
from functools import partial

import torch
from safetensors.torch import load_file

from p2pnode.config.site.home import Home
from p2pnode.export.trained_model import export_from_home
from p2pnode.training.parameters import weights
from tests.loopback import found_network
from tests.loops import as_if_loaded, results, started

EVERY_KIND = ("cuda", "xpu", "mps")

MASKS = {"nodes": 3, "recipe": {"secure_aggregation": True}}

DITHER = 3e-3
"""Masked updates are rounded by secret random numbers, so two runs differ by up to this, also on the CPU."""


def twin_homes(folder, model, device, nodes=1, *, rounds=3, personal=None, training=None, recipe=None, **others):
    """Returns the homes of one network for the CPU, and their copies for this device. Both have the same secrets."""
    learning = {"task": "script", "model": asdict(weights.fingerprint(model, personal)), **(training or {})}
    start = weights.to_safetensors(model, {}, base=as_if_loaded(model))
    recipe = {"name": "consensus", "local_steps": 3, **(recipe or {})}
    options = {"steps": rounds, "recipe": recipe, "training": learning, "start": start, **others}
    _, on_cpu = found_network(folder / "cpu", nodes, **options)
    copies = shutil.copytree(folder / "cpu", folder / "gpu")
    on_gpu = [Home(copies / home.path.name) for home in on_cpu]
    for home in on_gpu:
        text, found = re.subn(r'(?m)^device = "cpu"', f'device = "{device}"', home.config.read_text())
        assert found == 1
        home.config.write_text(text)
    return on_cpu, on_gpu


def on_each(homes, train):
    """Calls `train(home, index)` for all members at the same time. A single member runs in this thread."""
    if len(homes) == 1:
        return [train(homes[0], 0)]
    return results([started(partial(train, home, index)) for index, home in enumerate(homes)])


def state_of(model):
    return {name: each.detach().cpu().clone() for name, each in model.state_dict().items()}


def exported(home):
    export_from_home(home, file := home.path.parent / f"{home.path.name}.safetensors")
    return load_file(file)


def assert_same(found, expected, apart=0.0):
    """By default, the tensors must be equal to the last bit."""
    torch.testing.assert_close(found, expected, atol=apart, rtol=0)


def assert_trained(state, first):
    """Two runs that learned nothing would be equal, too."""
    assert max((state[name] - each.cpu()).abs().max() for name, each in first.named_parameters()) > 3 * DITHER
