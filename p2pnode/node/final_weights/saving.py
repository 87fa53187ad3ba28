"""Writes the final model into a node's home, and computes the content that the members sign."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.final_weights import base_files, pretrained
from p2pnode.sitedata.site import export_metadata
from p2pnode.training.parameters import weights


def save_final(home: Home, genesis: Genesis, module: nn.Module, step: int, *, compact: bool = True) -> None:
    """Keep the model that a run finished with, so that `export_from_home` needs none of its code.

    Args:
        compact: whether exports may lack a frozen base. If not, the home names the pretrained files that hold it. Only
            a base that neither these nor the code in `node.toml` can supply is copied.
    """
    if (description := pretrained.describe(module, home.start)) is None:
        home.description.unlink(missing_ok=True)
    else:
        description.save(home.description)
    kept, base = final_content(home, genesis, module, step), None
    if not compact:
        whole = final_content(home, genesis, module, step, whole=True)
        base = base_files.locate(module, whole[0], kept[0]) if weights.BASE in kept[1] else None
        if base is None and not code_has_base(home, kept[1]):
            kept = whole
    if base is None:
        home.base.unlink(missing_ok=True)
    else:
        base.save(home.base)
    weights.write_tensors(home.model, *kept)


def code_has_base(home: Home, metadata: Mapping[str, str]) -> bool:
    return weights.BASE in metadata and NodeConfig.load(home.config).task is not None


def final_content(
    home: Home, genesis: Genesis, module: nn.Module, step: int, *, whole: bool = False
) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
    """The tensors and the metadata that an export of this module has."""
    about = {**run_metadata(genesis, step), **export_metadata(home, genesis), "seed": genesis.seed}
    return file_content(module, about, None if whole else home.start, plain=genesis.ends_certified)


def run_metadata(genesis: Genesis, step: int | None) -> dict[str, Any]:
    return {"task": genesis.training.task, "step": step, "network": genesis.network.hex()}


def is_compact(file: Path) -> bool:
    return file.exists() and not weights.is_whole(weights.read_metadata(file))


def file_content(
    module: nn.Module, about: dict[str, Any], start: Path | None, *, plain: bool
) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
    """Leave out the frozen base that the initial weights leave out. Without their file, take the whole `state_dict`."""
    base = None
    if start is not None and is_compact(start):
        stored = weights.Stored(start)
        base = weights.left_out(module, {*stored, *weights.public_names(stored.metadata, start)})
    known = {name: str(value) for name, value in about.items() if value is not None}
    tensors, metadata = weights.content(module, known, base)
    return weights.plain_names(tensors) if plain else tensors, metadata
