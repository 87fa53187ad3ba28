"""Finds a frozen base in the files from which transformers loaded it, so that a whole export needs no copy in a home.

Weights are matched by their values, because wrappers, adapters and loaders all rename them.
"""

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import torch
from pydantic import BaseModel
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.node.final_weights.records import load_record
from p2pnode.system.files import replace_file, write_all
from p2pnode.system.formats import Format
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.pretrained_files import matching_folders
from p2pnode.training.parameters.tensors import is_dense

_FORMAT = Format("base files", 1)

_COMPARED_AT_ONCE = 2**21
_HEAD = 16
"""Numbers by which a weight is looked up."""

_DTYPES = {str(dtype): dtype for dtype in (torch.float64, torch.float32, torch.float16, torch.bfloat16)}
_REMEDY = "add --task FILE.py:NAME, or export without the base by --compact"


class File(BaseModel, frozen=True):
    """A safetensors file. That of a hub's model has a `repository`, and lies in the snapshot of its revision."""

    path: Path
    repository: str | None = None

    def fetched(self) -> Path:
        if self.path.exists() or self.repository is None:
            return self.path
        snapshot = next((each for each in self.path.parents if each.parent.name == "snapshots"), self.path.parent)
        hub, name = import_module("huggingface_hub"), self.path.relative_to(snapshot).as_posix()
        return Path(hub.hf_hub_download(self.repository, name, revision=snapshot.name))


class Place(BaseModel, frozen=True):
    """Where a weight is stored, and its dtype and digest in the trained model."""

    file: File
    key: str
    dtype: str
    digest: str

    def weight(self, stored: Mapping[str, Tensor]) -> Tensor:
        tensor = stored[self.key].to(_DTYPES[self.dtype])
        if weights.tensor_digest(tensor) != self.digest:
            raise ConfigError(
                f"{self.file.path}: {self.key} has changed since the training", code="weights.pretrained-file-changed"
            )
        return tensor


class BaseFiles(BaseModel, frozen=True):
    """All that a compact file of weights lacks.

    Attributes:
        places: of the frozen weights, by name.
        ties: for each further name of a tied weight, its first.
    """

    version: int = _FORMAT.version
    places: dict[str, Place]
    ties: dict[str, str]

    def save(self, path: Path) -> None:
        replace_file(path, lambda fd: write_all(fd, self.model_dump_json().encode()))

    @classmethod
    def load(cls, path: Path) -> "BaseFiles":
        """Read what `save` wrote. Raises as `load_record`."""
        return load_record(cls, _FORMAT, path, _REMEDY)

    def complete(self, compact: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The whole `state_dict`. Downloads the files of a hub's model if the cache has lost them.

        Raises:
            ConfigError: if a file is gone, or has other weights than in training.
        """
        whole = dict(compact)
        try:
            stored = {file: weights.read(file.fetched())[0] for file in {each.file for each in self.places.values()}}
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
    """Where the module's weights are that `compact` lacks; None if one is in no file. Uses no network."""
    first = {id(tensor): name for name, tensor in reversed(list(whole.items()))}
    ties = {name: first[id(tensor)] for name, tensor in whole.items() if first[id(tensor)] != name}
    missing = {name: tensor.detach() for name, tensor in whole.items() if name not in compact and name not in ties}
    if not all(map(is_dense, missing.values())):
        return None
    by_head = defaultdict(list)
    for name, tensor in missing.items():
        by_head[_head(tensor, tensor.dtype)].append(name)
    dtypes = {tensor.dtype for tensor in missing.values()} & set(_DTYPES.values())
    places: dict[str, Place] = {}
    files = [File(path=path, repository=each.repository) for each in matching_folders(module) for path in each.files]
    for file in files:
        with suppress(OSError, SafetensorError, RuntimeError), safe_open(file.path, "pt") as opened:
            for key in opened.keys():  # noqa: SIM118  not a mapping
                for name in (name for dtype in dtypes for name in by_head[_head(_mapped(file, key), dtype)]):
                    if name not in places and _holds(file, key, tensor := missing[name]):
                        digest = weights.tensor_digest(tensor)
                        places[name] = Place(file=file, key=key, dtype=str(tensor.dtype), digest=digest)
    return BaseFiles(places=places, ties=ties) if places.keys() == missing.keys() else None


def _head(tensor: Tensor, dtype: torch.dtype) -> tuple[object, ...]:
    return dtype, tensor.shape, *tensor.flatten()[:_HEAD].to(dtype).tolist()


def _mapped(file: File, key: str) -> Tensor:
    """A stored weight. Only what is read of it takes memory, and only while the tensor lives."""
    with safe_open(file.path, "pt") as opened:
        tensor: Tensor = opened.get_tensor(key)
        return tensor


def _holds(file: File, key: str, tensor: Tensor) -> bool:
    """Compares bits, as the digest will."""
    numbers = tensor.contiguous().flatten()
    for begin in range(0, len(numbers), _COMPARED_AT_ONCE):
        part = slice(begin, begin + _COMPARED_AT_ONCE)
        stored = _mapped(file, key).flatten()[part].to(tensor.dtype)
        if not torch.equal(stored.view(torch.uint8), numbers[part].cpu().view(torch.uint8)):
            return False
    return True
