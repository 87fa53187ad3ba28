"""Writes and reads a network's initial weights. The file may leave out the weights that are public.

Public weights are parameters that come unchanged from pretrained files. Only the network's creator knows whether every
site has those files, so the creator must ask to leave them out. The file then only names them, and each site's model
brings its own.

Unlike frozen weights, public weights change in training, and a script that restarts from its own checkpoint brings
other values. So a home keeps a copy of the values with which its node first started.
"""

import json
import platform
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from pydantic import TypeAdapter, ValidationError
from torch import Tensor, nn

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import NewerFormat
from p2pnode.system.files import exists
from p2pnode.system.user_text import one_line
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.pretrained_files import is_plain, matching_folders
from p2pnode.training.parameters.pretrained_folders import Folder
from p2pnode.training.parameters.read_constants import require_same_constants
from p2pnode.training.parameters.tensors import is_dense

_ORIGIN_MAX = 300
"""An error shows at most this many characters of the text that names the pretrained model."""

_COPY_OF = "public_digest"
"""A home's copy of the public weights states their digest under this metadata key, which ties it to one network."""


def start_parts(
    module: nn.Module,
    about: Mapping[str, str],
    base: Collection[str] | None,
    personal: str | None = None,
    *,
    public: bool = False,
) -> tuple[Iterator[bytes | memoryview], int]:
    """Returns the bytes of the file of initial weights, piece by piece, and the size of the public weights in bytes.

    Public weights are the parameters that come unchanged from pretrained files. Their size is returned whether or not
    the file holds them.

    Args:
        about: Entries for the file's metadata.
        base: The names of the frozen weights to leave out. With None, the file holds the whole `state_dict`.
        personal: It names the layers that each site keeps to itself. The file leaves them out.
        public: True leaves the public weights out of the file, so that each site must load them itself.
    """
    tensors, metadata = weights.content(module, about, base)
    order, own = weights.layout_names(module), weights.own_names(module, personal)
    tensors = {name: tensor for name, tensor in tensors.items() if name not in own}
    metadata[weights.ORDER] = json.dumps(sorted(range(len(order)), key=order.__getitem__), separators=(",", ":"))
    found = in_pretrained_files(module, tensors)
    size = sum(tensors[name].numel() * tensors[name].dtype.itemsize for name in found)
    if public and found:
        names = sorted(found, key=weights.plain_name)
        metadata[weights.PUBLIC] = weights.Public(
            names=tuple(map(weights.plain_name, names)),
            digest=weights.joint_digest(tensors[name] for name in names),
            origin=" and ".join(sorted(set(found.values()))),
        ).model_dump_json()
        tensors = {name: tensor for name, tensor in tensors.items() if name not in found}
    return weights.serialized(tensors, metadata), size


def in_pretrained_files(module: nn.Module, tensors: Mapping[str, Tensor], *, uniform: bool = False) -> dict[str, str]:
    """Finds the parameters among `tensors` that come unchanged from pretrained files, and maps each name to its origin.

    A parameter counts if it has the same bits as a stored weight that is cast to its dtype. Names are not compared,
    because loaders rename weights. The origin is a text that describes the pretrained folder.

    Args:
        uniform: True also finds parameters that are full of one number. A new layer may be so, just as a stored one is.
    """
    parameters = {name: each for name, each in tensors.items() if isinstance(each, nn.Parameter) and is_plain(each)}
    folders = matching_folders(module) if parameters else []
    counts = is_plain if uniform else _is_distinctive
    stored = {folder: stored_digests(folder, parameters.values(), counts) for folder in folders}
    shapes = {each.shape for held in stored.values() for each in held.values()}
    digests = {name: weights.tensor_digest(each) for name, each in parameters.items() if each.shape in shapes}
    found = {folder: [name for name, digest in digests.items() if digest in held] for folder, held in stored.items()}
    # Revisions share weights. The one that holds the most is the one that the other sites must load.
    origins: dict[str, str] = {}
    for folder in sorted(found, key=lambda folder: len(found[folder]), reverse=True):
        origins = dict.fromkeys(found[folder], str(folder)) | origins
    return origins


class StoredWeight(NamedTuple):
    file: Path
    key: str
    shape: torch.Size


def stored_digests(
    folder: Folder, wanted: Collection[Tensor], counts: Callable[[Tensor], bool] = is_dense
) -> dict[str, StoredWeight]:
    """Returns the weights in the folder's files by their digests, as far as they pass the test `counts`.

    A stored weight is cast to the dtype of each `wanted` tensor of its shape before it is hashed.
    """
    dtypes, found = defaultdict(set), dict[str, StoredWeight]()
    for tensor in wanted:
        dtypes[tensor.shape].add(tensor.dtype)
    for path in folder.files:
        with suppress(ConfigError):
            for key, stored in weights.Stored(path).items():
                for dtype in dtypes[stored.shape] if stored.shape in dtypes and counts(stored) else ():
                    found.setdefault(weights.tensor_digest(stored.to(dtype)), StoredWeight(path, key, stored.shape))
    return found


def _is_distinctive(stored: Tensor) -> bool:
    """Returns whether a match with this stored weight shows that a parameter was loaded from it.

    The weight must be a dense floating-point tensor of at least 16 bits whose elements are not all equal. A new layer
    may be full of one number, just as a stored layer is.
    """
    return is_plain(stored) and stored.element_size() > 1 and bool(stored.min() != stored.max())


class Start(Mapping[str, Tensor]):
    """Maps names to the network's initial weights that a home holds, and reads each tensor on demand.

    It includes the home's copy of the public (pretrained) weights, if there is one. The mapping is empty if the home
    has
    no file of initial weights.

    Raises:
        ConfigError: The file of initial weights is damaged, or a newer release wrote one of the files.
    """

    def __init__(self, home: Home) -> None:
        self._home, self._file = home, weights.Stored(home.start) if exists(home.start) else None
        self._public = None if self._file is None else weights.public_of(self._file.metadata, home.start)
        self._copy = None if self._public is None else _copy_in(home.pretrained, self._public)
        self._places = {name: file for file in (self._copy, self._file) if file is not None for name in file}

    def __getitem__(self, name: str) -> Tensor:
        return self._places[weights.plain_name(name)][name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)

    def load(self, module: nn.Module, personal: str | None = None, *, checked: bool = True) -> None:
        """Copies the initial weights into the module, or does nothing if the home has no file of initial weights.

        The module must already have the frozen and the public (pretrained) weights that the home's files leave out.

        Args:
            personal: It names the layers that keep their values, as the genesis does.
            checked: False skips the check that the module has those weights. It is meant for a caller that checks the
                digest of all the module's weights itself.

        Raises:
            ConfigError: The weights do not fit the module, or the module has other frozen or public weights,
                or other constants outside its `state_dict`.
        """
        if self._file is None:
            return
        brought = () if self._public is None else self._public.names
        load = partial(weights.load_weights, module, self, self._home.start, brought=brought, personal=personal)
        # The public weights are checked before the frozen base, because their error names the pretrained model.
        if checked and self._public is not None:
            self._require_public(load(check_base=False), self._public)
        if checked and weights.PRESUMED in self._file.metadata:
            self._require_presumed(module, self._file.metadata[weights.PRESUMED])
        require_same_constants(load(check_base=checked), self._file.metadata)

    def in_founders_order(self, names: Collection[str]) -> list[str]:
        """Returns a model's `layout_names` in the founder's order, assuming that the founder has the same names.

        The list is empty if the file states no order for that many names.
        """
        stated = "" if self._file is None else self._file.metadata.get(weights.ORDER, "")
        try:
            places = TypeAdapter(list[int]).validate_json(stated)
            return [name for _, name in sorted(zip(places, sorted(names), strict=True))]
        except ValueError:
            return []

    @property
    def lacks_public(self) -> bool:
        """Returns whether the initial weights leave out pretrained weights of which the home has no copy yet.

        The user's module must then bring these weights, until `keep` has copied them into the home.
        """
        return self._public is not None and self._copy is None

    def keep(self, module: nn.Module) -> None:
        """Saves the module's public (pretrained) weights in the home, if the home still lacks its copy of them.

        The module must have the initial weights, and the caller must hold the home's lock.
        """
        if self.lacks_public:
            assert self._public is not None
            own = weights.plain_names(weights.content(module, {}, None)[0])
            tensors = {name: own[name] for name in self._public.names}
            weights.write_tensors(self._home.pretrained, tensors, {_COPY_OF: self._public.digest})

    def _require_presumed(self, module: nn.Module, listed: str) -> None:
        """Names the weight that differs, among the frozen ones that the founder found in no pretrained file."""
        digests: dict[str, str] = {}
        with suppress(ValidationError):  # The digest of the whole base is checked in any case.
            digests = TypeAdapter(dict[str, str]).validate_json(listed)
        own = weights.plain_names(weights.frozen(module))
        if names := [name for name in own if name in digests and weights.tensor_digest(own[name]) != digests[name]]:
            more = f" and {len(names) - 1} more" if names[1:] else ""
            processor = f"{platform.machine()}, {torch.backends.cpu.get_cpu_capability()}"
            raise ConfigError(
                f"model: other frozen weights than the founder's, which did not travel: {names[0]}{more}. Your code "
                f"loads another file, or computes them differently on this processor ({processor})",
                remedy="load them from a copy of the founder's file, in the same dtype. If your code computes them, "
                "let the founder save them to a file, and load that at every site",
                code="weights.other-frozen-base",
            )

    def _require_public(self, module: nn.Module, public: weights.Public) -> None:
        own = weights.plain_names(weights.content(module, {}, None)[0])
        if weights.joint_digest(own[name] for name in public.names) == public.digest:
            return
        origin = one_line(public.origin[:_ORIGIN_MAX])
        if self._copy is not None:
            raise ConfigError(
                f"{self._home.pretrained}: damaged",
                remedy=f"delete it, and load the model of {origin}",
                code="weights.damaged-public-copy",
            )
        raise ConfigError(
            f"model: its pretrained weights are not those of {origin}, which each site loads by itself",
            remedy="load that model, in the same revision and dtype, and not a checkpoint of your own. If this site "
            "cannot get it, create the network without --public-weights",
            code="weights.other-pretrained-model",
        )


def _copy_in(path: Path, public: weights.Public) -> weights.Stored | None:
    """Opens the home's copy of the public weights, or returns None if it is missing, unreadable or of another network.

    After None, the next start of the node writes the copy anew.
    """
    try:
        copy = weights.Stored(path)
    except NewerFormat:
        raise
    except ConfigError:
        return None
    return copy if copy.metadata.get(_COPY_OF) == public.digest and copy.keys() == set(public.names) else None
