"""Reads, writes and fingerprints a model's weights by name, as safetensors.

The files hold the module's `state_dict`, so they load without p2pnode. Reading them never runs code. A sparse or
quantized tensor is stored in parts; see `p2pnode.training.parameters.tensors`.

Version 1 holds every weight under each of its names. Version 2 holds tied weights once, and a frozen base as a digest
only: the reader's own model has that base already. A file has version 2 only if that saves `_SAVING_MIN` bytes. Version
3 is either of them with tensors in parts. Version 4 is any of them without its public weights; see
`p2pnode.training.parameters.start_weights`. Only the file has version 3 or 4: readers get the metadata as the writer
got them.
"""

import json
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import blake3
import numpy as np
import torch
from pydantic import BaseModel, ValidationError
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.system.files import replace_file, write_all
from p2pnode.system.formats import Format
from p2pnode.training.parameters.flat_model import exchanged_parameters
from p2pnode.training.parameters.model_settings import meaning
from p2pnode.training.parameters.normalisation import norm_layers
from p2pnode.training.parameters.personal import CHECKPOINTED, frees_outputs, is_personal
from p2pnode.training.parameters.pretrained_files import are_small, unmatched
from p2pnode.training.parameters.sharded import is_sharded
from p2pnode.training.parameters.tensors import assign, dtype_name, is_dense, joined, obstacle, parts, raw, same, split

_DOMAIN = b"p2pnode/weights/v1\0"

_PARALLEL = "module."
"""Begins the names of weights in torch's wrappers for parallel training."""

_UNSAVED = "not in the state_dict: "
"""Begins the names of constants in a file of initial weights."""

KEPT = "digest of what each site keeps: "
"""Follows `_UNSAVED` in the names of digests. Each stands for tensors that no file holds."""

_EXTRA = "_extra_state"

_FORMAT = Format("weights", 4)
_VERSION, _COMPACT, _IN_PARTS, _WITHOUT_PUBLIC = "weights_version", "2", "3", "4"

_JOINED_VERSION = "weights_version_when_joined"
"""In a file with tensors in parts: the version that it would state without them, if any."""

_COMPLETE_VERSION = "weights_version_when_complete"
"""In a file without its public weights: the version that it would state with them, if any."""

PUBLIC = "public weights"
"""In the metadata of a file that leaves them out: a `Public`, as JSON."""

BASE = "frozen base"
"""Names the digest of the weights that a file leaves out: in its metadata, and among the tensors that `read` gives."""

_SAVING_MIN = 2**20
"""Bytes below which leaving out weights is not worth a file that a strict `load_state_dict` refuses."""

_HEADER_BYTES = struct.Struct("<Q")

_MAPPED_BYTES = 2**25
"""After so many bytes of tensors, `Stored` maps its file anew. That frees the pages of those that nobody holds."""


class Public(BaseModel, frozen=True):
    """The weights that a file leaves out, though they may be trained.

    Attributes:
        names: their plain names.
        digest: their `joint_digest`, in this order.
        origin: tells people which pretrained model has them.
    """

    names: tuple[str, ...]
    digest: str
    origin: str


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """What all members' models must have in common before the first step.

    Args:
        parameters: d, the length of the exchanged vector.
        layout: hex digest of the names, shapes and dtypes of all weights, and of which ones are exchanged.
        start: hex digest of the initial values, without running statistics, which differ by node.
        meaning: see `p2pnode.training.parameters.model_settings`.
    """

    parameters: int
    layout: str
    start: str
    meaning: tuple[str, ...] = ()


def fingerprint(module: nn.Module, personal: str | None = None) -> Fingerprint:
    """The fingerprint of a model, of which nodes keep the `personal` part; see `exchanged_parameters`."""
    return replace(without_values(module, personal), start=start_digest(module))


def start_digest(module: nn.Module, *, wrapped: bool = False) -> str:
    """The `start` of its fingerprint; see `without_values`."""
    digest, running = blake3.blake3(_DOMAIN + b"start"), _running(module, wrapped=wrapped)
    for name, tensor in _weights(module).items():
        if name not in running:
            _feed(digest, tensor)
    return digest.hexdigest()


def without_values(
    module: nn.Module, personal: str | None = None, *, wrapped: bool = False, trained_as: torch.dtype | None = None
) -> Fingerprint:
    """The fingerprint with an empty `start`, for which no weight is read.

    Args:
        wrapped: as in the geneses of earlier releases, which took all weights in a `checkpoint_wrapper` for constants.
        trained_as: as if the trainable parameters had this dtype.
    """
    exchanged = {_stored_name(name, wrapped): each for name, each in exchanged_parameters(module, personal).items()}
    running = _running(module, wrapped=wrapped)
    layout = blake3.blake3(_DOMAIN + b"layout")
    for name, tensor in _weights(module).items():
        if name not in running:
            dtype = trained_as if trained_as and tensor.requires_grad else tensor.dtype
            layout.update(f"{plain_name(name)!r} {dtype} {tuple(tensor.shape)} {name in exchanged}\n".encode())
            if tensor.layout != torch.strided:
                layout.update(f"{tensor.layout}\n".encode())
    if personal is not None and "," in personal:  # a single name says as much by its parameters
        kept = sorted(plain_name(name) for name in running if is_personal(name, personal))
        layout.update("".join(f"{name!r} is personal\n" for name in kept).encode())
    parameters = sum(parameter.numel() for parameter in exchanged.values())
    settings = meaning(module, outputs=not frees_outputs(module, personal))
    return Fingerprint(parameters, layout.hexdigest(), "", settings)


def frozen_base(module: nn.Module) -> set[str]:
    """Names of the frozen parameters, which every member loads by itself.

    The base excludes those that are random: the copies that peft keeps of new layers, and what pretrained files lack.
    It also excludes small pretrained models whose files were not found, since a part of them may be random.
    """
    missing = unmatched(module)
    travelling = missing.new | missing.unexplained if are_small(missing.unexplained) else missing.new
    return _frozen(module) - _names(module, travelling)


def unexplained_digests(module: nn.Module, base: Collection[str]) -> dict[str, str]:
    """Returns the digest of each pretrained weight in this base that no file is known to hold, by name.

    Only a second run of the user's code shows whether it loads such a weight or draws it at random.
    """
    tensors, names = untied(module), _names(module, unmatched(module).unexplained)
    return {name: tensor_digest(tensors[name]) for name in sorted(names) if name in base}


def _names(module: nn.Module, parameters: Iterable[Tensor]) -> set[str]:
    wanted = set(map(id, parameters))
    return {name for name, tensor in untied(module).items() if id(tensor) in wanted}


def _frozen(module: nn.Module) -> set[str]:
    frozen = {_stored_name(name) for name, parameter in module.named_parameters() if not parameter.requires_grad}
    return {name for name in untied(module) if name in frozen and ".original_module." not in name}


def constants(module: nn.Module) -> dict[str, Tensor]:
    """What initial weights may set and no round exchanges, by its plain name in their file. Without peft's copies."""
    running, held = _running(module), _weights(module) | _unsaved(module)
    names = [name for name in held if name not in running and ".original_module." not in name]
    return {plain_name(name): held[name] for name in names if not held[name].requires_grad}


def frozen_digests(module: nn.Module) -> dict[str, str]:
    """Returns the digest of each frozen weight that is not known to be random, by name."""
    tensors, names = untied(module), _frozen(module) - _names(module, unmatched(module).new)
    return {name: tensor_digest(tensors[name]) for name in names}


def left_out(module: nn.Module, weights: Collection[str]) -> set[str]:
    """Names of the frozen base that a file with these weights holds as a digest only."""
    present = {plain_name(name) for name in weights}
    return {name for name in _frozen(module) if plain_name(name) not in present} if BASE in weights else set()


def untied(module: nn.Module) -> dict[str, Tensor]:
    """The module's weights, tied ones under their first name only."""
    first: dict[int, tuple[str, Tensor]] = {}
    for name, tensor in _weights(module).items():
        first.setdefault(id(tensor), (name, tensor))
    return dict(first.values())


def to_safetensors(
    module: nn.Module, about: Mapping[str, str], *, start: bool = False, base: Collection[str] | None = None
) -> bytes:
    """The module's weights as a safetensors file. Equal arguments give equal bytes.

    Args:
        start: whether members take their initial model from the file. Then it also holds the constants that the
            `state_dict` lacks, which may be random.
        base: names of the weights to leave out, maybe none; see `frozen_base`. None: write the whole `state_dict`.
    """
    return b"".join(serialized(*(start_content if start else content)(module, about, base)))


def start_content(
    module: nn.Module, about: Mapping[str, str], base: Collection[str] | None
) -> tuple[dict[str, Tensor], dict[str, str]]:
    """As `content`, for a file of initial weights."""
    tensors, metadata = content(module, about, base)
    return tensors | _unsaved(module), metadata


def write(path: Path, module: nn.Module, about: Mapping[str, str], base: Collection[str] | None = None) -> None:
    """Write the module's weights to a safetensors file, atomically; see `to_safetensors`."""
    write_tensors(path, *content(module, about, base))


def write_tensors(path: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> None:
    """Write a safetensors file atomically, without a copy of it in memory."""

    def write_parts(fd: int) -> None:
        for part in serialized(tensors, metadata):
            write_all(fd, part)

    replace_file(path, write_parts)


def in_form_of(
    start: Mapping[str, Tensor],
    metadata: Mapping[str, str],
    trained: Mapping[str, Tensor],
    about: Mapping[str, str],
    source: Path,
) -> Iterator[bytes | memoryview]:
    """A file of initial weights with trained values, piece by piece. It keeps its constants, and its frozen base out.

    Raises:
        ConfigError: naming `source`, if a trained weight is missing.
    """
    start, trained = plain_names(start), plain_names(trained)
    names = [*start, *public_names(metadata, source)]
    if missing := [name for name in names if name not in trained and not name.startswith(_UNSAVED)]:
        raise ConfigError(
            f"{source}: missing {missing[0]}",
            remedy="restore this file from a backup or a peer",
            code="weights.incomplete-file",
        )
    form = {name: metadata[name] for name in (_VERSION, BASE) if name in metadata}
    tensors = {name: trained[name] if name in trained else start[name] for name in names}
    return serialized(tensors, {"format": "pt", **about, **form})


def public_of(metadata: Mapping[str, str], source: Path) -> Public | None:
    """None if the file leaves out no public weights. Raises `ConfigError` if its statement of them is damaged."""
    try:
        return Public.model_validate_json(metadata[PUBLIC]) if PUBLIC in metadata else None
    except ValidationError as error:
        raise ConfigError(
            f"{source}: its list of public weights is damaged", remedy="copy it again", code="weights.damaged-metadata"
        ) from error


def public_names(metadata: Mapping[str, str], source: Path) -> tuple[str, ...]:
    return () if (public := public_of(metadata, source)) is None else public.names


def is_whole(metadata: Mapping[str, str]) -> bool:
    """Whether a file with this metadata holds the whole `state_dict`."""
    return _VERSION not in metadata


def as_whole(metadata: Mapping[str, str]) -> dict[str, str]:
    """The metadata of a file, once it has got the weights that it left out."""
    return {name: value for name, value in metadata.items() if name not in (_VERSION, BASE)}


def content(
    module: nn.Module, about: Mapping[str, str], base: Collection[str] | None
) -> tuple[dict[str, Tensor], dict[str, str]]:
    """The tensors and the metadata of a file; see `to_safetensors`."""
    whole, once = _weights(module), untied(module)
    metadata = {"format": "pt", **about}  # transformers 4 reads no other file
    kept = whole if base is None else {name: tensor for name, tensor in once.items() if name not in base}
    if sum(part.nbytes for name in whole.keys() - kept.keys() for part in parts(whole[name]).values()) < _SAVING_MIN:
        return whole, metadata
    if base:
        metadata[BASE] = joint_digest(tensor for name, tensor in once.items() if name in base)
    return kept, metadata | {_VERSION: _COMPACT}


def serialized(tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> Iterator[bytes | memoryview]:
    """A safetensors file in parts. The library's writer refuses tied weights, and orders the metadata at random."""
    if (stored := split(tensors)).keys() != tensors.keys():
        metadata = {_JOINED_VERSION if name == _VERSION else name: value for name, value in metadata.items()}
        tensors, metadata = stored, metadata | {_VERSION: _IN_PARTS}
    if PUBLIC in metadata:
        metadata = {_COMPLETE_VERSION if name == _VERSION else name: value for name, value in metadata.items()}
        metadata |= {_VERSION: _WITHOUT_PUBLIC}
    names = sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name))  # so each one is aligned
    entries: dict[str, object] = {"__metadata__": dict(metadata)}
    end = 0
    for name in names:
        tensor = tensors[name]
        begin, end = end, end + tensor.numel() * tensor.dtype.itemsize
        entries[name] = {"dtype": dtype_name(tensor.dtype), "shape": tensor.shape, "data_offsets": (begin, end)}
    header = json.dumps(entries, sort_keys=True, separators=(",", ":")).encode()
    header += b" " * (-len(header) % _HEADER_BYTES.size)
    yield _HEADER_BYTES.pack(len(header)) + header
    yield from (data for name in names if tensors[name].numel() for data in raw(tensors[name]))


def tensor_digest(tensor: Tensor) -> str:
    """The digest of a weight's dtype, shape and values."""
    return joint_digest([tensor])


def plain_names(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The weights by the names that they have where no part of the module is compiled."""
    return {plain_name(name): tensor for name, tensor in tensors.items()}


def joint_digest(tensors: Iterable[Tensor]) -> str:
    """The digest of these weights' dtypes, shapes and values."""
    digest = blake3.blake3(_DOMAIN + b"base")
    for tensor in tensors:
        _feed(digest.update(f"{tensor.dtype} {tuple(tensor.shape)}\n".encode()), tensor)
    return digest.hexdigest()


def _feed(digest: blake3.blake3, tensor: Tensor) -> None:
    """Add a tensor's values. Of one in parts, also how they are to be read."""
    if tensor.layout != torch.strided or tensor.is_quantized:
        form = [(name, str(part.dtype), tuple(part.shape)) for name, part in parts(tensor).items()]
        digest.update(f"{tensor.layout} {form}\n".encode())
    for data in raw(tensor):
        digest.update(data)


def read(path: Path, *, as_stored: bool = False) -> tuple[dict[str, Tensor], dict[str, str]]:
    """The tensors of a safetensors file by name, and its metadata. Unless `as_stored`, `BASE` is among the tensors.

    Raises:
        ConfigError: if the file is missing, damaged, or of a newer release.
    """
    file, metadata, in_parts = _opened(path)
    with _reading(path):
        tensors = {name: _tensor(file, name) for name in file.keys()}  # noqa: SIM118
        tensors = joined(tensors) if in_parts else tensors
    return tensors | ({} if as_stored else _base_in(metadata, path)), metadata


def read_metadata(path: Path) -> dict[str, str]:
    """As `read`, without the tensors."""
    return _opened(path)[1]


class Stored(Mapping[str, Tensor]):
    """As the tensors of `read`, by their plain names, for a file that must not stay in memory.

    A caller that drops each tensor after its use needs memory for the largest one and `_MAPPED_BYTES`. Only a file with
    tensors in parts stays mapped as a whole.

    Raises:
        ConfigError: as `read`, also when a tensor is taken.
    """

    def __init__(self, path: Path) -> None:
        self._path, self._mapped = path, 0
        self._file, self.metadata, in_parts = _opened(path)
        self._held = plain_names(read(path)[0]) if in_parts else _base_in(self.metadata, path)
        self._keys = {plain_name(key): key for key in (*(() if in_parts else self._file.keys()), *self._held)}

    def __getitem__(self, name: str) -> Tensor:
        if (key := self._keys[plain_name(name)]) in self._held:
            return self._held[key]
        if self._mapped >= _MAPPED_BYTES:
            self._file, self._mapped = _opened(self._path)[0], 0
        with _reading(self._path):
            tensor = _tensor(self._file, key)
        self._mapped += tensor.nbytes
        return tensor

    def __iter__(self) -> Iterator[str]:
        return iter(self._keys)

    def __len__(self) -> int:
        return len(self._keys)


def _base_in(metadata: Mapping[str, str], path: Path) -> dict[str, Tensor]:
    if BASE not in metadata:
        return {}
    with _reading(path):
        return {BASE: torch.tensor(list(bytes.fromhex(metadata[BASE])), dtype=torch.uint8)}


def _tensor(file: Any, key: str) -> Tensor:  # noqa: ANN401  of safetensors
    try:
        tensor: Tensor = file.get_tensor(key)
    except (AttributeError, RuntimeError, TypeError) as error:
        raise ValueError("torch cannot hold one of its tensors") from error
    return tensor


def _opened(path: Path) -> tuple[Any, dict[str, str], bool]:
    """The file, its metadata, and whether it has tensors in parts. It stays mapped while it or a tensor of it lives."""
    with _reading(path):
        with path.open("rb"):
            pass  # safe_open does not report why a file cannot be opened
        file: Any = safe_open(path, framework="pt")
        metadata = file.metadata() or {}
        _FORMAT.refuse_newer(int(metadata.get(_VERSION, 1)), path)
    if metadata.get(_VERSION) == _WITHOUT_PUBLIC:
        metadata = _with_version(metadata, _COMPLETE_VERSION)
    in_parts = metadata.get(_VERSION) == _IN_PARTS
    return file, _with_version(metadata, _JOINED_VERSION) if in_parts else metadata, in_parts


def _with_version(metadata: Mapping[str, str], inner: str) -> dict[str, str]:
    return {_VERSION if name == inner else name: value for name, value in metadata.items() if name != _VERSION}


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(
            f"{path}: {error.strerror or error}", remedy="name a safetensors file", code="weights.unreadable"
        ) from error
    except (SafetensorError, ValueError) as error:
        raise ConfigError(
            f"{path}: not a safetensors file ({error})",
            remedy="copy it again. For a model, safetensors.torch.save_model(model, path) writes one",
            code="weights.not-safetensors",
        ) from error


def lacks_running_statistics(module: nn.Module, weights: Mapping[str, Tensor]) -> bool:
    """Whether some running statistics of the module are not among these weights."""
    return not {plain_name(name) for name in _running(module)} <= {plain_name(name) for name in weights}


def load_weights(
    module: nn.Module,
    weights: Mapping[str, Tensor],
    source: str | Path,
    *,
    brought: Collection[str] = (),
    check_base: bool = True,
) -> nn.Module:
    """Copy weights into a module, converted to its dtypes, and return the module.

    A tied weight may be given by any of its names, and all names may begin as those of a `DistributedDataParallel` do.
    Running statistics may be missing, and so may constants that the `state_dict` lacks. The module must already have
    a frozen base of which the weights hold the digest.

    Args:
        brought: plain names of further weights that may be missing. The module then keeps its own.
        check_base: whether to compare that digest.

    Raises:
        ConfigError: naming `source`, if a weight is missing, unknown, of another shape, or cannot be converted.
    """
    unsaved = {plain_name(name): tensor for name, tensor in _unsaved(module).items()}
    constants = {plain_name(key): key for key in weights if key.startswith(_UNSAVED)}
    base = weights.get(BASE)
    keys = {plain_name(key): key for key in weights if not key.startswith((_UNSAVED, BASE))}
    wanted = {plain_name(name): tensor for name, tensor in _weights(module).items()}
    if all(name.startswith(_PARALLEL) for name in keys) and not any(name in wanted for name in keys):
        keys = {name.removeprefix(_PARALLEL): key for name, key in keys.items()}
    running = {plain_name(name) for name in _running(module)}
    given = {id(wanted[name]) for name in (*keys, *brought) if name in wanted}
    missing = [name for name, tensor in wanted.items() if id(tensor) not in given and name not in running]
    unknown = [name for name in (*keys, *brought) if name not in wanted]
    reshaped = [name for name, key in keys.items() if name in wanted and weights[key].shape != wanted[name].shape]
    if base is not None:
        frozen, missing = {id(wanted[name]): wanted[name] for name in missing}, []
        if check_base and not unknown and not reshaped and joint_digest(frozen.values()) != next(raw(base)).hex():
            raise ConfigError(
                f"{source}: made for a model with other frozen weights, of which it holds only a digest",
                remedy="load the same revision of the pretrained model, in the same dtype. If frozen weights are "
                "random, seed them, or create the network with --start and a file of all weights",
                code="weights.other-frozen-base",
            )
    for names, problem in ((missing, "missing"), (unknown, "not in the model:"), (reshaped, "of another shape:")):
        if names:
            more = f" and {len(names) - 1} more" if names[1:] else ""
            raise ConfigError(
                f"{source}: {problem} {names[0]}{more}", remedy="give this model's weights", code="weights.do-not-fit"
            )
    fitting = {
        name: key for name, key in constants.items() if name in unsaved and unsaved[name].shape == weights[key].shape
    }
    targets = wanted | unsaved
    for name, key in (keys | fitting).items():
        tensor = weights[key]
        try:
            if name in wanted and name.endswith(_EXTRA):
                _load_extra_state(module, name, targets[name], tensor)
            else:
                assign(targets[name], tensor)
        except RuntimeError as error:
            raise ConfigError(
                f"{source}: cannot load {name} ({tensor.dtype}, {tensor.layout})",
                remedy="give this model's weights",
                code="weights.do-not-fit",
            ) from error
    return module


def _load_extra_state(module: nn.Module, name: str, own: Tensor, given: Tensor) -> None:
    """The tensor of `get_extra_state` may be a copy, so the layer must take it back."""
    if not same(own, given):
        assign(own, given)
        for path, layer in module.named_modules():
            takes = type(layer).set_extra_state is not nn.Module.set_extra_state
            if takes and plain_name(f"{path}.{_EXTRA}").lstrip(".") == name:
                layer.set_extra_state(own)


def _weights(module: nn.Module) -> dict[str, Tensor]:
    """The tensors of the `state_dict`. Raises `ConfigError` if no file can hold one."""
    named = {name: each for name, each in module.state_dict(keep_vars=True).items() if isinstance(each, Tensor)}
    for name, tensor in named.items():
        if found := obstacle(tensor):
            raise ConfigError(f"model: {name} {found.text}", remedy=found.remedy, code=found.code)
    return named


def _unsaved(module: nn.Module) -> dict[str, Tensor]:
    """The tensors and arrays that the layers hold and the `state_dict` lacks, as tensors that share their memory.

    Those that are not dense stay at their site, as do tensors inside other state. They appear as digests: see `KEPT`.
    """
    found = {}
    kept = {name: each for name, each in module.state_dict(keep_vars=True).items() if not isinstance(each, Tensor)}
    for layer_name, layer in module.named_modules():
        buffers = {name: each for name, each in layer._buffers.items() if name in layer._non_persistent_buffers_set}
        for name, value in {**vars(layer), **buffers}.items():
            if isinstance(value, np.ndarray) and value.dtype.kind in "bif" and value.flags.writeable:
                if min(value.strides, default=0) < 0:  # no tensor can share its memory
                    kept[f"{layer_name}.{name}"] = torch.from_numpy(value.copy())
                    continue
                value = torch.from_numpy(value)
            if isinstance(value, Tensor) and is_dense(value):
                found[f"{_UNSAVED}{layer_name}.{name}"] = value
            elif isinstance(value, Tensor):
                kept[f"{layer_name}.{name}"] = value
    for name, value in kept.items():
        if inside := list(_readable(value)):
            digest = bytes.fromhex(joint_digest(inside))
            found[f"{_UNSAVED}{KEPT}{name}"] = torch.tensor(list(digest), dtype=torch.uint8)
    return found


def _readable(value: object) -> Iterator[Tensor]:
    """The tensors in a value that have a digest."""
    if isinstance(value, Tensor) and obstacle(value) is None and not is_sharded(value):
        yield value
    elif isinstance(value, Tensor) and value.is_nested:
        yield from _readable(value.unbind())
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _readable(each)


def plain_name(name: str) -> str:
    """The name of a weight without those that torch.compile and `checkpoint_wrapper` give to parts of the module."""
    return _stored_name(name).replace("_orig_mod.", "")


def _stored_name(name: str, wrapped: bool = False) -> str:
    """The name that the `state_dict` gives to the weight at this path."""
    return name if wrapped else name.replace(CHECKPOINTED, "")


def _running(module: nn.Module, *, wrapped: bool = False) -> set[str]:
    """Names of the buffers that hold running statistics."""
    layers = norm_layers(module).items()
    paths = (f"{name}.{buffer}".lstrip(".") for name, layer in layers for buffer, _ in layer.named_buffers())
    return {_stored_name(path, wrapped) for path in paths}
