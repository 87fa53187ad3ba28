"""Writes the final model into a node's home, and computes the content that the members sign."""

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import disk_errors
from p2pnode.node.final_weights import pretrained
from p2pnode.node.final_weights.set_labels import set_metadata
from p2pnode.sitedata.site import export_metadata
from p2pnode.storage.homes.kept_models import file_digest
from p2pnode.storage.homes.model_record import Model, ModelRecord
from p2pnode.system.files import exists, is_file
from p2pnode.training.parameters import weights


def save_final(home: Home, genesis: Genesis, module: nn.Module, step: int, *, compact: bool = True) -> None:
    """Saves the model with which a run finished in the node's home, so that `export_from_home` needs none of its code.

    Args:
        module: the trained model.
        step: the number of completed steps, for the file's metadata.
        compact: True if exports may lack the frozen base, that is, the frozen weights that each site loads by itself.
            If it is False, the home records which pretrained files hold that base. The base is copied into the home
            only if neither these files nor the task in `node.toml` can supply it.
    """
    kept, base = final_content(home, genesis, module, step), None
    if (description := folder_description(module, home.start, kept[1])) is None:
        home.description.unlink(missing_ok=True)
    else:
        description.save(home.description)
    if not compact:
        from p2pnode.node.final_weights import base_files

        whole = final_content(home, genesis, module, step, whole=True)
        base = base_files.locate(module, whole[0], kept[0]) if weights.BASE in kept[1] else None
        if base is None and not code_has_base(home, kept[1]):
            kept = whole
    if base is None:
        home.base.unlink(missing_ok=True)
    else:
        base.save(home.base)
    weights.write_tensors(home.model, *kept)
    with disk_errors(home.model):
        final = Model(digest=file_digest(home.model))
    record = ModelRecord.load(home, strict=False).of_network(genesis.network.hex())
    record.model_copy(update={"final": final}).save(home)


def folder_description(module: nn.Module, start: Path, compact: Mapping[str, str]) -> pretrained.Description | None:
    """Returns what `pretrained.describe` does, or None for an adapter whose frozen base has changed in training.

    Args:
        compact: the metadata that `file_content` returns for this module and this file of initial weights.
    """
    description = pretrained.describe(module, start, compact.get(weights.PERSONAL))
    has_changed = is_file(start) and compact.get(weights.BASE) != weights.read_metadata(start).get(weights.BASE)
    return None if description is not None and description.is_adapter and has_changed else description


def code_has_base(home: Home, metadata: Mapping[str, str]) -> bool:
    """Returns whether a weights file with this metadata omits frozen weights, and the home names code to rebuild them.

    That code is the task in the home's `node.toml`.
    """
    return weights.BASE in metadata and NodeConfig.load(home.config).task is not None


def final_content(
    home: Home, genesis: Genesis, module: nn.Module, step: int, *, whole: bool = False
) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
    """Returns the tensors and the metadata that the exported weights file of this trained module holds.

    The tensors lack the frozen weights that the network's initial weights also omit, unless `whole` is True. `step` is
    the number of completed steps, which the metadata state.
    """
    about = run_metadata(genesis, step) | set_metadata(genesis) | export_metadata(home, genesis)
    about["seed"] = genesis.seed
    return file_content(module, about, None if whole else home.start, plain=genesis.ends_certified)


def run_metadata(genesis: Genesis, step: int | None) -> dict[str, object]:
    """Returns the metadata that state the run of an exported model: its task, step, network and personal layers."""
    own = {weights.PERSONAL: genesis.training.personal} if genesis.training.personal else {}
    return {"task": genesis.training.task, "step": step, "network": genesis.network.hex(), **own}


def is_compact(file: Path) -> bool:
    """Returns whether this weights file exists and omits frozen or tied weights of its model's `state_dict`."""
    return exists(file) and not weights.is_whole(weights.read_metadata(file))


def file_content(
    module: nn.Module, about: Mapping[str, object], start: Path | None, *, plain: bool
) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
    """Returns the tensors and the metadata for a weights file of this module.

    The tensors lack the frozen weights that the file of initial weights also omits, unless training has changed any of
    them, as a moving average does. No reader could then restore them.

    Args:
        about: the entries for the metadata. They are stored as strings, and entries that are None are skipped.
        start: the network's file of initial weights. If it is None, missing or complete, the result has the module's
            whole `state_dict`.
        plain: True removes the segments that `torch.compile` and `checkpoint_wrapper` insert into the weights' names.
    """
    base, initial = None, None
    known = {name: str(value) for name, value in about.items() if value is not None}
    if start is not None and is_compact(start):
        stored, own = weights.Stored(start), weights.own_names(module, known.get(weights.PERSONAL))
        base = weights.left_out(module, {*stored, *weights.public_names(stored.metadata, start), *own})
        initial = stored.metadata.get(weights.BASE)
    tensors, metadata = weights.content(module, known, base)
    if metadata.get(weights.BASE, initial) != initial:
        tensors, metadata = weights.content(module, known, None)
    return weights.plain_names(tensors) if plain else tensors, metadata
