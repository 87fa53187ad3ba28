"""Compares a folder for `from_pretrained` with the manifest that members signed.

The folder has other names than the trained module. They follow from the signed names alone, so nobody can swap weights
by a false table. Configurations name paths and versions of one site; like the model's code, they are not signed.
"""

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.node.rounds.certified.manifest import Manifest
from p2pnode.training.parameters.weights import tensor_digest

_MODEL, _ADAPTER = "model.safetensors", "adapter_model.safetensors"

_LOADED = re.compile(r"(.*\.safetensors|(adapter_|pytorch_)?model\b.*\.bin)(\.index\.json)?", re.I | re.S)
"""Files from which transformers or peft may take weights. `config.json` can name any safetensors file."""

_PEFT = "base_model.model."
"""Begins all names in the file of an adapter."""

REPLACED = ".original_module."
"""In the names of the layers that an adapter replaces by trained copies. They decide no answer."""

Digests = Mapping[str, str | None]

Names = Mapping[str, str]
"""Maps the name that a weight has, or would have, in a folder to its signed name."""


class FolderCheck(NamedTuple):
    """How a folder's weights compare with the signed model.

    Args:
        part: the submodule that the folder holds; "" for all.
        difference: None if the folder is valid.
        absent: signed weights that a valid folder lacks: copies of others, an adapter's base, and all outside `part`.
            The manifest does not show whether the copies are tied, or whether training left the rest unchanged.
    """

    part: str
    difference: str | None
    absent: list[str]


def weights_file(folder: Path) -> Path:
    """The file with a folder's weights.

    Raises:
        ConfigError: if there is none, or a loader might take another one.
    """
    found = sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if _may_hold_weights(path))
    if found not in ([_MODEL], [_ADAPTER]):
        raise ConfigError(
            f"{folder}: its weights must be in either {_MODEL} or {_ADAPTER}, and it has "
            f"{', '.join(found) or 'neither'}",
            remedy="let `p2pnode export` write a new folder",
            code="model.no-single-weights-file",
        )
    return folder / found[0]


def _may_hold_weights(path: Path) -> bool:
    """Also true of a linked or unlistable directory: `rglob` does not look into it, but a loader does."""
    hides = path.is_dir() and (path.is_symlink() or not os.access(path, os.R_OK))
    return hides or _LOADED.fullmatch(path.name) is not None


def is_adapter(file: Path) -> bool:
    """Whether a folder's `weights_file` lacks the base model."""
    return file.name == _ADAPTER


def config_file(file: Path) -> Path:
    """Where a loader looks for the configuration of a folder's `weights_file`."""
    return file.with_name("adapter_config.json" if is_adapter(file) else "config.json")


def compare(manifest: Manifest, file: Path, tensors: Mapping[str, Tensor], trained: int) -> FolderCheck:
    """Compare the file with the submodule that fits best. Every export holds all the `trained` parameters."""
    found = {name: tensor_digest(tensor) for name, tensor in tensors.items()}
    signed, root = manifest.weights, _PEFT if is_adapter(file) else ""
    own = _adapter(signed, found) if root else {name: name for name in signed}
    # An adapter may bring weights of its base, such as resized embeddings or the statistics of BatchNorm.
    frozen = {name for name in found if root and not named_as(name, own)}
    of_base = {name: name for each in frozen for name in named_as(each, signed)}
    verdicts = []
    for part, names in _submodules({**of_base, **own}, found, root):
        of = {name: signed[each] for name, each in names.items()}
        difference = _difference(found, of, ties=not root)
        counted = [name for name in found if of[name] and name not in frozen]
        if not difference and (held := sum(tensors[name].numel() for name in counted)) < trained:
            difference = f"it lacks trained weights: it has {held} signed parameters, and the members trained {trained}"
        absent = signed.keys() - {names[name] for name in found}
        verdicts.append(FolderCheck(part, difference, sorted(name for name in absent if REPLACED not in name)))
    unknown = FolderCheck("", "the names of its weights are not those that the members signed", [])
    return min(verdicts, key=lambda verdict: verdict.difference is not None, default=unknown)


def named_as(found: str, signed: Iterable[str]) -> list[str]:
    """The signed names that this name in a folder may stand for."""
    ending = f".{found.removeprefix(_PEFT)}"
    return [name for name in signed if name.endswith(ending) or name == ending[1:]]


def _adapter(signed: Digests, found: Digests) -> Names:
    """The weights of the adapter, named as peft saves them: `q.lora_A.NAME.weight` lies beside `q.base_layer`.

    It may also have trained biases of the base. The manifest does not tell which, so those count that were found.
    """
    layers = {name.rpartition(".base_layer.")[0] for name in signed if ".base_layer." in name}
    inner = (name[len(layer) + 1 :].split(".") for layer in layers for name in signed if name.startswith(f"{layer}."))
    adapters = {parts[1] for parts in inner if parts[0] != "base_layer" and len(parts) > 1}
    if len(adapters) != 1:
        return {}
    own = re.escape(adapters.pop())
    marker = re.compile(rf"(?<=lora_magnitude_vector)\.{own}\.weight$|(\.modules_to_save)?\.{own}(?=\.|$)")
    endings = tuple(f".{name.removeprefix(_PEFT)}" for name in found if name.endswith("bias"))
    biases = {name: name for name in signed if f".{name}".endswith(endings)}
    return biases | {marker.sub("", name): name for name in signed if marker.search(name)}


def _submodules(signed: Names, found: Digests, root: str) -> Iterator[tuple[str, Names]]:
    """Each submodule that has a weight of every name found, and its weights by such names."""
    first = min(found, default="").removeprefix(root)
    for prefix in sorted(name.removesuffix(first) for name in signed if f".{name}".endswith(f".{first}")):
        inside = {root + name.removeprefix(prefix): one for name, one in signed.items() if name.startswith(prefix)}
        if found.keys() <= inside.keys():
            yield prefix.removesuffix(root).removesuffix("."), inside


def _difference(found: Digests, signed: Digests, *, ties: bool) -> str | None:
    """With `ties`, the file may leave out copies of a weight."""
    copies = {signed[name] for name in found} if ties else set()
    for name, digest in signed.items():
        if name not in found and digest not in copies:
            return f"it lacks {name!r}"
        if name in found and digest not in (None, found[name]):
            return f"{name!r} has other values than the members signed"
    return None
