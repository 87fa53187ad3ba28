"""Reads, writes and fingerprints a model's weights by name, in the safetensors format.

The files hold the module's `state_dict`, so they load without p2pnode. Reading them never runs code. A sparse or
quantized tensor is stored as several dense tensors, its parts; see `p2pnode.training.parameters.tensors`.

A compact file holds tied weights once, and only a digest of the frozen base, that is, of the frozen parameters that the
reader's own model has already. A file of initial weights may also leave out the public weights, which each site loads
from the pretrained model; see `p2pnode.training.parameters.start_weights`.
"""

import json
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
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
from p2pnode.legacy.weights import COMPACT, as_compact, from_disk, to_disk
from p2pnode.system.access import require_access
from p2pnode.system.files import replace_file, write_all
from p2pnode.training.host_copies import each_on_host
from p2pnode.training.parameters.flat_model import exchanged_parameters
from p2pnode.training.parameters.methods import invoke
from p2pnode.training.parameters.model_settings import meaning
from p2pnode.training.parameters.normalisation import norm_layers
from p2pnode.training.parameters.personal import CHECKPOINTED, frees_outputs, is_personal
from p2pnode.training.parameters.sharded import is_sharded, pieces
from p2pnode.training.parameters.tensors import (
    assign,
    dtype_name,
    joined,
    obstacle,
    parts,
    raw,
    same,
    split,
    stored_bytes,
)

_DOMAIN = b"p2pnode/weights/v1\0"

_PARALLEL = "module."
"""Torch's wrappers for parallel training, such as `DistributedDataParallel`, put this prefix before weight names."""

_COMPUTED_FROM = (("_orig",), ("_g", "_v"))
"""The hooks of `torch.nn.utils` replace a parameter by others, whose names have one group of these endings."""

_UNSAVED = "not in the state_dict: "
"""Earlier releases stored the founder's tensors outside the `state_dict` among the initial weights, with this prefix.

Their networks have trained with these values, so a file that has them still sets them.
"""

_KEPT = "digest of what each site keeps: "
"""After `_UNSAVED`, this prefix marks an entry that is only a digest."""

_EXTRA = "_extra_state"

PUBLIC = "public weights"
"""A file that leaves out pretrained weights describes them under this metadata key, by a `Public` in JSON."""

BASE = "frozen base"
"""This key names the digest of the frozen weights that a file leaves out.

It appears in the file's metadata, and among the tensors that `read` returns.
"""

PERSONAL = "personal"
"""Under this metadata key, a trained model names its personal layers, whose shapes no signature covers."""

DRAWN = "drawn from the seed"
"""This metadata key marks initial weights that a plug-in's task has drawn, so the next run draws its own."""

CONTINUES = "continues"
"""This metadata key marks initial weights that an earlier run has trained, and names that run's network."""

PRESUMED = "frozen base in no known file"
"""Under this metadata key, a file of initial weights has the digest of each such weight, in JSON by `plain_name`.

They only serve to explain a refusal, so a reader may ignore them.
"""

MARKS = "marks of constants outside the state_dict"
"""Under this metadata key, a file of initial weights has the `read_constants.marks`. A reader may ignore them."""

ORDER = "order of the weights"
"""Under this metadata key, a file of initial weights has the place of each weight in `layout_names`, as a JSON list.

The list follows the sorted names. It only serves to explain a refusal, so a reader may ignore it.
"""

_SAVING_MIN = 2**20
"""A file leaves out tied or frozen weights only if that saves at least this many bytes.

A smaller saving is not worth a file that a strict `load_state_dict` refuses.
"""

_HEADER_BYTES = struct.Struct("<Q")

_MAPPED_BYTES = 2**25
"""`Stored` maps its file into memory anew after it has returned this many bytes of tensors.

That frees the pages of the tensors that no caller holds any more.
"""


class Public(BaseModel, frozen=True):
    """Describes the pretrained weights that a file of initial weights leaves out, because each site loads them itself.

    Unlike a frozen base, these weights may be trained.

    Attributes:
        names: The names of the omitted weights, in the form that `plain_name` returns.
        digest: The `joint_digest` of the omitted weights, in the order of `names`.
        origin: A text that tells people which pretrained model has these weights.
    """

    names: tuple[str, ...]
    digest: str
    origin: str


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """Summarises a model, so that members can check before the first step that they all have the same one.

    Args:
        parameters: The number d of exchanged parameters, which is the length of the vector that nodes exchange.
        layout: The hex digest of the names, shapes, dtypes and order of all weights, and of which ones are exchanged.
            Of personal weights, it has only the names.
        start: The hex digest of the initial values. It leaves out running statistics and personal weights.
        meaning: The settings that decide what the weights and outputs mean, such as the order of the labels, as lines
            `name = value`; see `p2pnode.training.parameters.model_settings`.
        personal: The comma-separated names of the layers that each site keeps to itself, or None if there are none.
    """

    parameters: int
    layout: str
    start: str
    meaning: tuple[str, ...] = ()
    personal: str | None = None


def fingerprint(module: nn.Module, personal: str | None = None) -> Fingerprint:
    """Returns the model's fingerprint: its size, its settings, and digests of its layout and of its present values.

    Args:
        personal: The comma-separated names of the layers that each site keeps to itself, or None if there are none.
    """
    return replace(without_values(module, personal), start=start_digest(module, personal), personal=personal)


def start_digest(module: nn.Module, personal: str | None = None, *, wrapped: bool = False) -> str:
    """Returns the hex digest of the values of the module's weights, without running statistics and personal weights.

    This digest is the field `start` of the model's `Fingerprint`.

    Args:
        wrapped: True reproduces the digest of earlier releases, which took all weights in a `checkpoint_wrapper` for
            constants.
    """
    digest, own = blake3.blake3(_DOMAIN + b"start"), _running(module, wrapped=wrapped) | own_names(module, personal)
    for name, tensor in _weights(module).items():
        if name not in own:
            _feed(digest, tensor)
    return digest.hexdigest()


def without_values(
    module: nn.Module,
    personal: str | None = None,
    *,
    wrapped: bool = False,
    alike: bool = False,
    trained_as: torch.dtype | None = None,
    order: Sequence[str] = (),
) -> Fingerprint:
    """Returns the model's fingerprint without reading the values of any weight, so its field `start` is empty.

    Args:
        personal: The comma-separated names of the layers that each site keeps to itself, or None if there are none.
        wrapped: True reproduces the fingerprint in a genesis of earlier releases, which took all weights in a
            `checkpoint_wrapper` for constants.
        alike: True reproduces the fingerprint in a genesis that does not name its personal layers. All its sites begin
            with the founder's.
        trained_as: A dtype that the fingerprint assumes for all trainable parameters. None uses their real dtypes.
        order: The `layout_names` in an order that the fingerprint assumes. If it is empty, their real order counts.
    """
    exchanged = {_stored_name(name, wrapped): each for name, each in exchanged_parameters(module, personal).items()}
    running, own = _running(module, wrapped=wrapped), own_names(module, None if alike else personal)
    layout = blake3.blake3(_DOMAIN + b"layout")
    places = {name: place for place, name in enumerate(order)}
    for name, tensor in sorted(_weights(module).items(), key=lambda item: places.get(plain_name(item[0]), 0)):
        if name in own:
            layout.update(f"{plain_name(name)!r} is personal\n".encode() * (name not in running))
        elif name not in running:
            dtype = trained_as if trained_as and tensor.requires_grad else tensor.dtype
            layout.update(f"{plain_name(name)!r} {dtype} {tuple(tensor.shape)} {name in exchanged}\n".encode())
            if tensor.layout != torch.strided:
                layout.update(f"{tensor.layout}\n".encode())
    # The layout states which running statistics are personal only if `personal` has several names. With a single name,
    # its parameters already tell as much.
    if personal is not None and "," in personal:
        kept = sorted(plain_name(name) for name in running if is_personal(name, personal))
        layout.update("".join(f"{name!r} is personal\n" for name in kept).encode())
    parameters = sum(parameter.numel() for parameter in exchanged.values())
    settings = meaning(module, outputs=not frees_outputs(module, personal), exchanged=exchanged.values())
    return Fingerprint(parameters, layout.hexdigest(), "", settings)


def own_names(module: nn.Module, personal: str | None) -> set[str]:
    """Returns the keys of the personal weights in the module's `state_dict`, with all names of a tied one."""
    named = {} if personal is None else _weights(module)
    own = {id(tensor) for name, tensor in named.items() if is_personal(name, personal)}
    return {name for name, tensor in named.items() if id(tensor) in own}


def layout_names(module: nn.Module) -> list[str]:
    """Returns the plain names of the weights that the fingerprint's layout covers, in the module's order."""
    running = _running(module)
    return [plain_name(name) for name in _weights(module) if name not in running]


def frozen(module: nn.Module) -> dict[str, Tensor]:
    """Returns the frozen parameters that a file may leave out, by name. Tied ones appear once.

    The copies that peft keeps of new layers are not among them, because they are random.
    """
    names = _frozen(module)
    return {name: tensor for name, tensor in untied(module).items() if name in names}


def _frozen(module: nn.Module) -> set[str]:
    frozen = {_stored_name(name) for name, parameter in module.named_parameters() if not parameter.requires_grad}
    return {name for name in untied(module) if name in frozen and ".original_module." not in name}


def constants(module: nn.Module) -> dict[str, Tensor]:
    """Returns the module's constant tensors, which a file of initial weights may set and which no round exchanges.

    They are the frozen parameters and the buffers other than running statistics, by their `plain_name`. The copies
    that peft keeps of new layers are left out.
    """
    running, held = _running(module), _weights(module)
    names = [name for name in held if name not in running and ".original_module." not in name]
    return {plain_name(name): held[name] for name in names if not held[name].requires_grad}


def left_out(module: nn.Module, weights: Collection[str]) -> set[str]:
    """Returns the names of the module's frozen parameters that a weights file omits and represents by a digest only.

    Args:
        weights: The names of the tensors in the file, as `read` returns them. If `BASE` is not among them, the file has
            no such digest, and the result is empty.
    """
    present = {plain_name(name) for name in weights}
    return {name for name in _frozen(module) if plain_name(name) not in present} if BASE in weights else set()


def untied(module: nn.Module) -> dict[str, Tensor]:
    """Returns the tensors of the module's `state_dict` by name. A tied weight appears only under its first name."""
    first: dict[int, tuple[str, Tensor]] = {}
    for name, tensor in _weights(module).items():
        first.setdefault(id(tensor), (name, tensor))
    return dict(first.values())


def to_safetensors(module: nn.Module, about: Mapping[str, str], *, base: Collection[str] | None = None) -> bytes:
    """Returns the module's weights as the bytes of a safetensors file. Equal arguments give equal bytes.

    Args:
        about: Entries for the file's metadata.
        base: The names of the weights to leave out, possibly none; see `frozen_base`. With None, the file holds the
            whole `state_dict`.
    """
    return b"".join(serialized(*content(module, about, base)))


def write(path: Path, module: nn.Module, about: Mapping[str, str], base: Collection[str] | None = None) -> None:
    """Writes the module's weights to a safetensors file, atomically.

    Args:
        about: Entries for the file's metadata.
        base: The names of the weights to leave out; see `frozen_base`. With None, the file holds the whole
            `state_dict`.
    """
    write_tensors(path, *content(module, about, base))


def write_tensors(path: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> None:
    """Writes the tensors and metadata to a safetensors file, atomically and without a copy of the file in memory."""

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
    """Returns the bytes of a new file of initial weights, piece by piece: an earlier such file with trained values.

    The new file keeps the earlier file's constants, and leaves out the same frozen base. It includes the public weights
    that the earlier file left out.

    Args:
        start: The tensors of the earlier file of initial weights.
        metadata: The metadata of that earlier file.
        trained: The trained weights, which replace the initial values of the same names.
        about: Entries for the new file's metadata.
        source: The file of the trained weights, which errors name.

    Raises:
        ConfigError: A trained weight is missing.
    """
    start, trained = plain_names(start), plain_names(trained)
    names = [*start, *public_names(metadata, source)]
    if missing := [name for name in names if name not in trained and not name.startswith(_UNSAVED)]:
        raise ConfigError(
            f"{source}: missing {missing[0]}",
            remedy="restore this file from a backup or a peer",
            code="weights.incomplete-file",
        )
    form = {name: metadata[name] for name in (COMPACT, BASE, PRESUMED) if name in metadata}
    tensors = {name: trained[name] if name in trained else start[name] for name in names}
    return serialized(tensors, {"format": "pt", **about, **form})


def unsaved_names(start: Iterable[str]) -> list[str]:
    """Returns, of the names in a file of initial weights, those of the tensors that the model's `state_dict` lacks.

    It leaves out a weight that torch computes from saved ones before each pass, as after `prune` or `weight_norm`.
    """
    names = dict.fromkeys(start)
    found = (name.removeprefix(_UNSAVED).removeprefix(_KEPT).lstrip(".") for name in names if name.startswith(_UNSAVED))
    return [name for name in found if not is_computed(name, names)]


def is_computed(name: str, saved: Collection[str]) -> bool:
    """Returns whether torch computes this weight from some of the `saved` ones before each pass."""
    return any(all(name + end in saved for end in ends) for ends in _COMPUTED_FROM)


def public_of(metadata: Mapping[str, str], source: Path) -> Public | None:
    """Returns the description of the pretrained weights that a file leaves out, or None if it leaves out none.

    Raises:
        ConfigError: The description in the metadata is damaged. The message names the file `source`.
    """
    try:
        return Public.model_validate_json(metadata[PUBLIC]) if PUBLIC in metadata else None
    except ValidationError as error:
        raise ConfigError(
            f"{source}: its list of public weights is damaged", remedy="copy it again", code="weights.damaged-metadata"
        ) from error


def public_names(metadata: Mapping[str, str], source: Path) -> tuple[str, ...]:
    """Returns the names of the pretrained weights that a file with this metadata leaves for each site to load."""
    return () if (public := public_of(metadata, source)) is None else public.names


def is_whole(metadata: Mapping[str, str]) -> bool:
    """Returns whether a file with this metadata holds the whole `state_dict`, with all tied and frozen weights."""
    return COMPACT not in metadata


def as_whole(metadata: Mapping[str, str]) -> dict[str, str]:
    """Returns the metadata for a file to which the omitted tied and frozen weights have been added back.

    The result lacks the format version and the digest of the frozen base.
    """
    return {name: value for name, value in metadata.items() if name not in (COMPACT, BASE)}


def content(
    module: nn.Module, about: Mapping[str, str], base: Collection[str] | None
) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Returns the tensors and the metadata that a weights file of this module holds.

    Args:
        about: Entries for the file's metadata.
        base: The names of the frozen weights to leave out, possibly none. The metadata then hold their digest, and tied
            weights appear once. If `base` is None, or the saving is below `_SAVING_MIN` bytes, the result has the whole
            `state_dict`.
    """
    whole, once = _weights(module), untied(module)
    # Version 4 of transformers reads only files that state this format.
    metadata = {"format": "pt", **about}
    kept = whole if base is None else {name: tensor for name, tensor in once.items() if name not in base}
    if stored_bytes(whole[name] for name in whole.keys() - kept.keys()) < _SAVING_MIN:
        return whole, metadata
    if base:
        metadata[BASE] = joint_digest(tensor for name, tensor in once.items() if name in base)
    return kept, as_compact(metadata)


def serialized(tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> Iterator[bytes | memoryview]:
    """Yields the bytes of a safetensors file with these tensors and metadata: first the header, then the tensors' data.

    The library's own writer is not used, because it refuses tied weights and orders the metadata at random.
    """
    if has_parts := (stored := split(tensors)).keys() != tensors.keys():
        tensors = stored
    metadata = to_disk(metadata, has_parts=has_parts, lacks_public=PUBLIC in metadata)
    # The widest dtypes come first, so that each tensor is aligned to the size of its elements.
    names = sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name))
    entries: dict[str, object] = {"__metadata__": metadata}
    end = 0
    for name in names:
        tensor = tensors[name]
        begin, end = end, end + tensor.numel() * tensor.dtype.itemsize
        entries[name] = {"dtype": dtype_name(tensor.dtype), "shape": tensor.shape, "data_offsets": (begin, end)}
    header = json.dumps(entries, sort_keys=True, separators=(",", ":")).encode()
    header += b" " * (-len(header) % _HEADER_BYTES.size)
    yield _HEADER_BYTES.pack(len(header)) + header
    values = (piece for name in names if tensors[name].numel() for piece in pieces(tensors[name]))
    yield from (data for piece in each_on_host(values, copied=False) for data in raw(piece))


def tensor_digest(tensor: Tensor) -> str:
    """Returns the hex digest of one tensor's dtype, shape and values."""
    return joint_digest([tensor])


def plain_names(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the same tensors, with names that lack what `torch.compile` and `checkpoint_wrapper` insert into them."""
    return {plain_name(name): tensor for name, tensor in tensors.items()}


def joint_digest(tensors: Iterable[Tensor]) -> str:
    """Returns one hex digest of the dtypes, shapes and values of all these tensors, in their order."""
    digest = blake3.blake3(_DOMAIN + b"base")
    for tensor in tensors:
        _feed(digest.update(f"{tensor.dtype} {tuple(tensor.shape)}\n".encode()), tensor)
    return digest.hexdigest()


def _feed(digest: blake3.blake3, tensor: Tensor) -> None:
    """Adds a tensor's values to the running digest.

    If the tensor is sparse or quantized, it first adds the layout and the names, dtypes and shapes of its dense parts.
    """
    if tensor.layout != torch.strided or tensor.is_quantized:
        form = [(name, str(part.dtype), tuple(part.shape)) for name, part in parts(tensor).items()]
        digest.update(f"{tensor.layout} {form}\n".encode())
    for data in raw(tensor):
        digest.update(data)


def read(path: Path, *, as_stored: bool = False) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Reads a safetensors file, and returns its tensors by name and its metadata.

    If the file leaves out frozen weights, their digest is added to the tensors under the name `BASE`, unless
    `as_stored` is true.

    Raises:
        ConfigError: The file is missing or damaged, or a newer release wrote it.
    """
    file, metadata, in_parts = _opened(path)
    with _reading(path):
        tensors = {name: _tensor(file, name) for name in file.keys()}  # noqa: SIM118
        tensors = joined(tensors) if in_parts else tensors
    return tensors | ({} if as_stored else _base_in(metadata, path)), metadata


def read_metadata(path: Path) -> dict[str, str]:
    """Returns the metadata of a safetensors file, without reading its tensors.

    Raises:
        ConfigError: The file is missing or damaged, or a newer release wrote it.
    """
    return _opened(path)[1]


class Stored(Mapping[str, Tensor]):
    """Maps names to the tensors of a safetensors file, and reads each on demand, so the file need not stay in memory.

    It has the same tensors as `read` returns, under their `plain_name`. A caller that drops each tensor after use needs
    memory only for the largest tensor plus `_MAPPED_BYTES`. Only a file with tensors in parts stays mapped as a whole.

    Raises:
        ConfigError: The file is missing or damaged, or a newer release wrote it. A lookup may raise this error, too.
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
        return {BASE: torch.tensor(list(bytes.fromhex(metadata[BASE])), dtype=torch.uint8, device="cpu")}


def _tensor(file: Any, key: str) -> Tensor:  # noqa: ANN401  of safetensors
    try:
        tensor: Tensor = file.get_tensor(key)
    except (AttributeError, RuntimeError, TypeError) as error:
        raise ValueError("torch cannot hold one of its tensors") from error
    return tensor


def _opened(path: Path) -> tuple[Any, dict[str, str], bool]:
    """Opens a safetensors file, and returns its handle, its metadata, and whether it stores any tensor in parts.

    The file stays mapped into memory as long as the handle or one of its tensors lives.
    """
    with _reading(path):
        with path.open("rb"):
            # Python opens the file first, because `safe_open` does not report why a file cannot be opened.
            pass
        file: Any = safe_open(path, framework="pt")
        return file, *from_disk(file.metadata() or {}, path)


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        require_access(path, code="weights.unreadable")
        raise ConfigError(
            f"{path}: {error.strerror or error}", remedy="name a safetensors file", code="weights.unreadable"
        ) from error
    except (SafetensorError, ValueError) as error:
        raise ConfigError(
            f"{path}: not a safetensors file ({error})",
            remedy="name such a file, or copy it again. safetensors.torch.save_model(model, path) writes one. For an "
            "ONNX file, name the export from which it was made",
            code="weights.not-safetensors",
        ) from error


def lacks_running_statistics(module: nn.Module, weights: Mapping[str, Tensor]) -> bool:
    """Returns whether `weights` lacks any of the module's running statistics, such as the means of BatchNorm."""
    return not {plain_name(name) for name in _running(module)} <= {plain_name(name) for name in weights}


def load_weights(
    module: nn.Module,
    weights: Mapping[str, Tensor],
    source: str | Path,
    *,
    brought: Collection[str] = (),
    personal: str | None = None,
    check_base: bool = True,
) -> nn.Module:
    """Copies the given weights into the module, converted to the module's dtypes, and returns the module.

    A tied weight may be given under any of its names. All names may have the prefix of `DistributedDataParallel`.
    Running statistics may be missing. If `weights` holds only the digest of a frozen base, the module must already have
    those frozen weights.

    Args:
        source: The origin of the weights, such as their file, which errors name.
        brought: The plain names of further weights that may be missing. The module keeps its own values for them.
        personal: It names the layers that keep their own values, whatever `weights` has for them.
        check_base: False skips comparing the module's frozen weights with the digest.

    Raises:
        ConfigError: A weight is missing, is unknown, has another shape or cannot be converted, or the module's frozen
            weights do not match the digest.
    """
    unsaved = {plain_name(f"{_UNSAVED}{path}.{name}"): tensor for path, name, tensor in outside(module)}
    constants = {plain_name(key): key for key in weights if key.startswith(_UNSAVED)}
    base = weights.get(BASE)
    keys = {plain_name(key): key for key in weights if not key.startswith((_UNSAVED, BASE))}
    wanted = {plain_name(name): tensor for name, tensor in _weights(module).items()}
    if all(name.startswith(_PARALLEL) for name in keys) and not any(name in wanted for name in keys):
        keys = {name.removeprefix(_PARALLEL): key for name, key in keys.items()}
    own = set(map(plain_name, own_names(module, personal)))
    keys = {name: key for name, key in keys.items() if name not in own and not is_personal(name, personal)}
    running = {plain_name(name) for name in _running(module)}
    given = {id(wanted[name]) for name in (*keys, *brought, *own) if name in wanted}
    missing = [name for name, tensor in wanted.items() if id(tensor) not in given and name not in running]
    unknown = [name for name in (*keys, *brought) if name not in wanted]
    reshaped = [name for name, key in keys.items() if name in wanted and weights[key].shape != wanted[name].shape]
    if base is not None:
        frozen, missing = {id(wanted[name]): wanted[name] for name in missing}, []
        if check_base and not unknown and not reshaped and joint_digest(frozen.values()) != next(raw(base)).hex():
            raise ConfigError(
                f"{source}: made for a model with other frozen weights, of which it holds only a digest",
                remedy="load the same revision of the pretrained model, in the same dtype. If your code computes or "
                "draws frozen weights, they may differ between processors: create the network anew to send them",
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
    """Loads the tensor `given` as the extra state of the layer that the `state_dict` key `name` belongs to.

    The tensor `own` came from `get_extra_state` and may be a copy, so the layer must take it back by `set_extra_state`.
    """
    if not same(own, given):
        assign(own, given)
        for path, layer in module.named_modules():
            takes = type(layer).set_extra_state is not nn.Module.set_extra_state
            if takes and plain_name(f"{path}.{_EXTRA}").lstrip(".") == name:
                layer.set_extra_state(own)


def _weights(module: nn.Module) -> dict[str, Tensor]:
    """Returns the tensors of the module's `state_dict`, by name.

    Raises:
        ConfigError: One of the tensors is of a kind that no weights file can hold.
    """
    named = {name: each for name, each in _state_of(module).items() if isinstance(each, Tensor)}
    for name, tensor in named.items():
        if found := obstacle(tensor):
            raise found.reworded(f"model: {name} {found.text}")
    return named


def outside(module: nn.Module) -> Iterator[tuple[str, str, Tensor]]:
    """Yields each tensor that a layer holds outside the `state_dict`, after the layer's path and its own name.

    These are non-persistent buffers, tensor attributes, and writeable NumPy arrays of booleans, signed integers or
    floats. The tensors share their memory with the originals, so arrays with negative strides are missing.
    """
    for path, layer in module.named_modules():
        buffers = {name: each for name, each in layer._buffers.items() if name in layer._non_persistent_buffers_set}
        for name, value in {**vars(layer), **buffers}.items():
            is_array = isinstance(value, np.ndarray) and value.dtype.kind in "bif" and value.flags.writeable
            if is_array and min(value.strides, default=0) >= 0:
                value = torch.from_numpy(value)
            if isinstance(value, Tensor) and obstacle(value) is None and not is_sharded(value):
                yield path, name, value


def plain_name(name: str) -> str:
    """Returns a weight's name without the segments that `torch.compile` and `checkpoint_wrapper` insert into it."""
    return _stored_name(name).replace("_orig_mod.", "")


def _stored_name(name: str, wrapped: bool = False) -> str:
    """Returns the `state_dict` key of the weight with this path, which lacks the segments of `checkpoint_wrapper`.

    If `wrapped` is true, the path is returned unchanged, as earlier releases used it.
    """
    return name if wrapped else name.replace(CHECKPOINTED, "")


def _running(module: nn.Module, *, wrapped: bool = False) -> set[str]:
    """Returns the names of the module's buffers that hold running statistics which change in training."""
    layers = norm_layers(module).items()
    paths = (f"{name}.{buffer}".lstrip(".") for name, layer in layers for buffer, _ in layer.named_buffers())
    return {_stored_name(path, wrapped) for path in paths}


def _state_of(module: nn.Module) -> dict[str, object]:
    state: dict[str, object] = invoke(module, "state_dict", keep_vars=True)
    return state
