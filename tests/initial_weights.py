"""Draws models whose weights have every origin: computed, random, or loaded from a file and then cast or changed.

As a program, it is the site on another processor: it starts each model from its home, and prints what it got.
"""

import json
import random
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.start_weights import Start

SHAPE = 32, 32
AS_STORED = ("loaded", "cast")
ORIGINS = (*AS_STORED, "cast twice", "nudged", "computed", "seeded", "random", "constant")
ROLES = ("frozen", "frozen", "frozen", "trained", "buffer", "unsaved buffer", "attribute")
PARTS = 8


def save_pretrained(folder: Path) -> None:
    (folder / "pretrained").mkdir()
    tensors = {str(index): torch.rand(SHAPE, generator=torch.Generator().manual_seed(index)) for index in range(PARTS)}
    save_file(tensors, folder / "pretrained/model.safetensors")


def made(origin: str, stored: Tensor) -> Tensor:
    # On AMD's processors, no setting changes the rounding of MKL's sine. The sigmoid is torch's own.
    computed = (torch.arange(stored.numel()).view(SHAPE) * 0.37).sin().sigmoid()
    return {
        "loaded": stored.clone(),
        "cast": stored.bfloat16(),
        "cast twice": stored.half().float(),
        "nudged": stored + (computed - computed.roll(1)) / 20,  # as by a merged adapter
        "computed": computed,
        "seeded": torch.randn(SHAPE, generator=torch.Generator().manual_seed(0)),
        "random": torch.randn(SHAPE),
        "constant": torch.ones(SHAPE),
    }[origin]


def model(seed: int, folder: Path) -> tuple[nn.Module, list[Tensor]]:
    """Returns a model with a pretrained part, and those of its frozen weights that the part's file holds."""
    draw, stored = random.Random(seed), load_file(folder / "pretrained/model.safetensors")
    module = nn.ModuleDict({"body": nn.Module(), "own": nn.Module(), "head": nn.Linear(3, 2)})
    module.body.name_or_path = str(folder / "pretrained")
    module.body.anchor = nn.Parameter(stored["0"].clone(), requires_grad=False)
    in_file = [module.body.anchor]
    for name in map(str, range(1, PARTS)):
        origin, role, layer = draw.choice(ORIGINS), draw.choice(ROLES), module[draw.choice(("body", "own"))]
        value = made(origin, stored[name])
        if "buffer" in role:
            layer.register_buffer(f"w{name}", value, persistent=role == "buffer")
        else:
            value = value if role == "attribute" else nn.Parameter(value, requires_grad=role == "trained")
            setattr(layer, f"w{name}", value)
        if isinstance(value, nn.Parameter) and draw.random() < 0.3:
            setattr(module[draw.choice(("body", "own"))], f"tied{name}", value)
        if role == "frozen" and origin in AS_STORED:
            in_file.append(value)
    return module, in_file


def digests(module: nn.Module) -> dict[str, str]:
    return {name: weights.tensor_digest(each) for name, each in weights.content(module, {}, None)[0].items()}


def at_site(seed: int, folder: Path) -> dict[str, object]:
    module = model(seed, folder)[0]
    built = digests(module)
    try:
        Start(Home(folder / str(seed))).load(module)
    except ConfigError as error:
        return {"built": built, "started": str(error)}
    return {"built": built, "started": digests(module)}


if __name__ == "__main__":
    print(json.dumps([at_site(seed, Path(sys.argv[1])) for seed in range(int(sys.argv[2]))]))
