"""Finds a model's frozen base in the pretrained files from which transformers loaded it, and later reads it from them.

The *frozen base* is the set of frozen weights that a compact weights file leaves out. A home records where these
weights are, so it can export the whole model without keeping a copy of them.

Weights are matched by their values, because wrappers, adapters and loaders all rename them.
"""

from collections.abc import Mapping
from importlib import import_module
from pathlib import Path

import torch
from pydantic import BaseModel
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.node.final_weights.records import load_record
from p2pnode.system.files import exists, replace_file, write_all
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.pretrained_files import matching_folders
from p2pnode.training.parameters.start_weights import stored_digests
from p2pnode.training.parameters.tensors import is_dense

_FORMAT = Format("base files", 1)


_DTYPES = {str(dtype): dtype for dtype in (torch.float64, torch.float32, torch.float16, torch.bfloat16)}
_REMEDY = "add --task FILE.py:NAME, or export without the base by --compact"


class File(BaseModel, frozen=True):
    """A reference to one safetensors file of a pretrained model.

    Attributes:
        path: the file's path on this machine. A file from the Hugging Face Hub lies in the cached snapshot of its
            revision.
        repository: the name of the model's repository on the Hub, or None if the model came from a local folder.
    """

    path: Path
    repository: str | None = None

    def fetched(self) -> Path:
        """Returns a local path of the file, after downloading it again if the cache of the Hub has lost it."""
        if exists(self.path) or self.repository is None:
            return self.path
        snapshot = next((each for each in self.path.parents if each.parent.name == "snapshots"), self.path.parent)
        hub, name = import_module("huggingface_hub"), self.path.relative_to(snapshot).as_posix()
        return Path(hub.hf_hub_download(self.repository, name, revision=snapshot.name))


class Place(BaseModel, frozen=True):
    """The record of where a pretrained file stores one frozen weight, and of what that weight was in the trained model.

    Attributes:
        file: the safetensors file that holds the weight.
        key: the weight's name in that file.
        dtype: the weight's dtype in the trained model, such as `torch.float32`.
        digest: the digest of the weight in the trained model, which reveals whether the file has changed.
    """

    file: File
    key: str
    dtype: str
    digest: str

    def weight(self, stored: Mapping[str, Tensor]) -> Tensor:
        """Returns this weight from `stored`, the tensors of its file, converted to the dtype of the trained model.

        Raises:
            ConfigError: if the weight no longer has the digest that it had in training.
        """
        tensor = stored[self.key].to(_DTYPES[self.dtype])
        if weights.tensor_digest(tensor) != self.digest:
            raise ConfigError(
                f"{self.file.path}: {self.key} has changed since the training", code="weights.pretrained-file-changed"
            )
        return tensor


class BaseFiles(BaseModel, frozen=True):
    """The record of where to find all weights that a compact weights file leaves out: frozen weights and tied ones.

    Attributes:
        places: the location of each frozen weight in the pretrained files, by the weight's name in the model.
        ties: a map from each further name of a tied weight to that weight's first name.
    """

    version: int = _FORMAT.version
    places: dict[str, Place]
    ties: dict[str, str]

    def save(self, path: Path) -> None:
        replace_file(path, lambda fd: write_all(fd, self.model_dump_json().encode()))

    @classmethod
    def load(cls, path: Path) -> BaseFiles:
        """Reads the record of a model's pretrained files from the JSON file that `save` wrote.

        Raises:
            ConfigError: if the file is unreadable or damaged, or a later release wrote it.
        """
        return load_record(cls, _FORMAT, path, _REMEDY)

    def complete(self, compact: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the model's whole `state_dict`, by adding the frozen and the tied weights to `compact`.

        It reads the frozen weights from the pretrained files, and downloads files of the Hub that the cache has lost.

        Raises:
            ConfigError: if a pretrained file is gone, or holds other weights than it did in training.
        """
        whole = dict(compact)
        try:
            stored = {file: weights.Stored(file.fetched()) for file in {each.file for each in self.places.values()}}
            whole |= {name: place.weight(stored[place.file]) for name, place in self.places.items()}
            return whole | {name: whole[first] for name, first in self.ties.items()}
        except (ConfigError, ImportError, KeyError, OSError, ValueError) as error:
            cause = error.text if isinstance(error, ConfigError) else str(error)
            raise ConfigError(
                f"export: the frozen base does not load ({cause})",
                remedy=f"restore the pretrained model, {_REMEDY}",
                code="export.base-does-not-load",
            ) from error


def locate(module: nn.Module, whole: Mapping[str, Tensor], compact: Mapping[str, Tensor]) -> BaseFiles | None:
    """Searches the module's pretrained files for the weights that `compact` lacks, and returns where they are.

    It returns None if one of these weights is in no file on this machine. It downloads nothing.

    Args:
        module: the trained model, which contains the pretrained models whose files are searched.
        whole: the module's whole `state_dict`.
        compact: the tensors that the module's compact weights file holds.
    """
    first = {id(tensor): name for name, tensor in reversed(list(whole.items()))}
    ties = {name: first[id(tensor)] for name, tensor in whole.items() if first[id(tensor)] != name}
    missing = {name: tensor.detach() for name, tensor in whole.items() if name not in compact and name not in ties}
    if not all(is_dense(each) and each.dtype in _DTYPES.values() for each in missing.values()):
        return None
    places: dict[str, Place] = {}
    for folder in matching_folders(module):
        stored = stored_digests(folder, [each for name, each in missing.items() if name not in places])
        for name, tensor in missing.items():
            if name not in places and (found := stored.get(digest := weights.tensor_digest(tensor))):
                file = File(path=found.file, repository=folder.repository)
                places[name] = Place(file=file, key=found.key, dtype=str(tensor.dtype), digest=digest)
    return BaseFiles(places=places, ties=ties) if places.keys() == missing.keys() else None
