"""State from which a node resumes after a crash: checkpoints of its model, and its own latest vectors.

Both are safetensors files with a checksum over their whole content, and run no code.
"""

import inspect
import json
import re
import struct
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import blake3
import numpy as np
from safetensors import SafetensorError, safe_open

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import ARRAYS, WireVector, digest_of_parts
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.legacy.formats import CHECKPOINT
from p2pnode.protocols.header import BFLOAT16, FLOAT16, FLOAT32, INT8, Digest, Slot
from p2pnode.system.files import flush, make_folder, replace_file, sync, uncache, write_again, write_all

type Unusable = Callable[[Path, str], None]
"""Receives the path of an unusable file, and the reason."""

OUTBOX_STEPS = 2
"""Steps whose vectors the node sends again after a crash: the last, and the one before, for slower peers."""

_CACHED_BYTES_MAX = 2**25
"""A checkpoint is flushed in parts of this size, and leaves the system's cache. Only a restart reads it."""

_HEADER_BYTES = struct.Struct("<Q")
_ALIGNED_BYTES = 8
"""A safetensors file begins with the length of its header, which ends at a multiple of eight bytes."""

_BYTES = np.dtype(np.uint8)

_UNMAPPED: dict[str, Any] = {"backend": "pread"} if "backend" in inspect.signature(safe_open).parameters else {}
"""A mapped file would count twice in the node's memory. Before release 0.8, safetensors always maps it."""

_NAMES = {ARRAYS[FLOAT32]: "F32", ARRAYS[BFLOAT16]: "U16", ARRAYS[FLOAT16]: "F16", ARRAYS[INT8]: "I8", _BYTES: "U8"}
"""Names of dtypes in safetensors. The bits of bfloat16 are kept as integers."""

_ANY = tuple(ARRAYS.values())

_ANOTHER_NETWORKS = "it is another network's"

_STEP = re.compile("[0-9]{1,19}")
_SLOT = re.compile("([0-9]{20})-([0-9]{3})-([0-9]{5})")
_SUFFIX = ".safetensors"


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A node's state between two steps.

    `step` is the next one. `tensors` are float32 or uint8 arrays by name, from `Trainer.state`.
    """

    step: int
    tensors: dict[str, WireVector]


def save_checkpoint(path: Path, network: bytes, checkpoint: Checkpoint) -> None:
    """Replace the checkpoint in `path` atomically.

    Args:
        network: `Genesis.first_network`, so that the model outlasts changes of the network.
    """
    metadata = {"network": network.hex(), "step": str(checkpoint.step), "version": str(CHECKPOINT.version)}
    replace_file(path, lambda fd: _write_sealed(fd, checkpoint.tensors, metadata, uncached=True))


def load_checkpoint(
    path: Path, network: bytes, unusable: Unusable = lambda path, why: None, mapped: Container[str] = ()
) -> Checkpoint | None:
    """The checkpoint in `path`; None if it is missing, damaged or another network's.

    The node then starts from the first step, and its signer keeps it from equivocating.

    Args:
        mapped: the names of float32 tensors that the caller only copies. They are `scratch.mapped`.

    Raises:
        ConfigError: if this user cannot read it, or a later release wrote it.
    """
    metadata, tensors = _read_verified(path, network.hex(), unusable, (ARRAYS[FLOAT32], _BYTES), mapped)
    if not metadata:
        return None
    if not _STEP.fullmatch(metadata.get("step", "")):
        unusable(path, "its step is no number")
        return None
    return Checkpoint(int(metadata["step"]), tensors)


class Outbox:
    """The node's own latest vectors, which it sends again after a crash instead of computing them again.

    If the disk loses a vector that was signed, the signer rejects a recomputed one that differs, and the node is silent
    in that slot.

    It keeps the vectors of `steps` steps, the current one included, and removes those of other networks.

    Raises:
        DiskError: if the folder cannot be written to.
    """

    def __init__(
        self, folder: Path, network: bytes, unusable: Unusable = lambda path, why: None, steps: int = OUTBOX_STEPS
    ) -> None:
        assert steps >= OUTBOX_STEPS
        self._steps = steps
        self._folder = folder
        self._network = network.hex()
        self._unusable = unusable
        make_folder(folder)
        with disk_errors(folder):
            self._recover()
            self._paths = {slot: self._path(slot) for slot in self._files()}
            """The files of the vectors, so that a step need not search the folder."""
            self.next_step = max((slot.step + 1 for slot in self._paths), default=0)
            """The step after the last one of which there was a vector at the start."""

    def put(self, slot: Slot, vector: WireVector, digest: Digest, *, durable: bool = True) -> None:
        """Keep the vector of this slot, and remove those that are too old. `durable`: as in `replace_file`."""
        tensors, digests = {"vector": vector}, {"vector": digest}
        metadata = {"network": self._network}
        path = self._paths[slot] = self._path(slot)
        replace_file(path, lambda fd: _write_sealed(fd, tensors, metadata, digests), durable=durable)
        with disk_errors(self._folder):
            for old in [old for old in self._paths if old.step <= slot.step - self._steps]:
                self._paths.pop(old).unlink(missing_ok=True)

    def flush(self) -> None:
        """Make all vectors durable."""
        with disk_errors(self._folder):
            for slot in self._files():
                sync(self._path(slot))
            sync(self._folder)

    def __contains__(self, slot: Slot) -> bool:
        """Whether this slot may have a vector. The answer needs no access to the disk."""
        return slot in self._paths

    def get(self, slot: Slot) -> WireVector | None:
        """The vector of this slot, if it is here and undamaged."""
        return _read_verified(self._path(slot), self._network, self._unusable, _ANY)[1].get("vector")

    def kept(self) -> dict[Slot, WireVector]:
        """The undamaged vectors of the last `OUTBOX_STEPS`, in order of their slots."""
        files = self._files()
        read = {slot: self.get(slot) for slot in files if slot.step > files[-1].step - OUTBOX_STEPS}
        return {slot: vector for slot, vector in read.items() if vector is not None}

    def _recover(self) -> None:
        """Make the undamaged vectors durable, and remove those of other networks, whose steps may be later."""
        unusable: dict[Path, str] = {}
        for path in map(self._path, self._files()):
            _read_verified(path, self._network, unusable.__setitem__, _ANY)
            if path not in unusable:
                # A kill or a failed flush may have left a vector that is readable but not durable.
                write_again(path)
            elif unusable[path] == _ANOTHER_NETWORKS:
                path.unlink()
        sync(self._folder)

    def _files(self) -> list[Slot]:
        slots = (_slot(file.stem) for file in self._folder.iterdir() if file.suffix == _SUFFIX)
        return sorted(slot for slot in slots if slot is not None)

    def _path(self, slot: Slot) -> Path:
        return self._folder / f"{slot.step:020}-{slot.exchange:03}-{slot.sub_round:05}{_SUFFIX}"


def last_vector_in(outbox: Path, network: bytes) -> tuple[int, WireVector] | None:
    """Returns the step and the content of this network's latest undamaged vector in an outbox. It changes no file."""
    for path in sorted(outbox.glob(f"*{_SUFFIX}"), reverse=True):
        vector = _read_verified(path, network.hex(), lambda _path, _why: None, _ANY)[1].get("vector")
        if vector is not None and (slot := _slot(path.stem)) is not None:
            return slot.step, vector
    return None


def _slot(name: str) -> Slot | None:
    numbers = _SLOT.fullmatch(name)
    return Slot(*map(int, numbers.groups())) if numbers else None


def _write_sealed(
    fd: int,
    tensors: Mapping[str, WireVector],
    metadata: dict[str, str],
    digests: Mapping[str, Digest] | None = None,
    *,
    uncached: bool = False,
) -> None:
    """Write a safetensors file with a checksum, without the library's two copies of all tensors."""
    ordered = {name: np.asarray(tensors[name], order="C") for name in sorted(tensors)}
    header: dict[str, Any] = {"__metadata__": {**metadata, "checksum": _checksum(ordered, metadata, digests)}}
    end = 0
    for name, tensor in ordered.items():
        begin, end = end, end + tensor.nbytes
        header[name] = {"dtype": _NAMES[tensor.dtype], "shape": tensor.shape, "data_offsets": (begin, end)}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _ALIGNED_BYTES)
    write_all(fd, _HEADER_BYTES.pack(len(text)) + text)
    cached = 0
    for tensor in ordered.values():
        for piece in scratch.pieces(_bytes(tensor)):
            write_all(fd, piece.data)
            if uncached and (cached := cached + len(piece)) >= _CACHED_BYTES_MAX:
                flush(fd, metadata=False)
                uncache(fd)
                cached = 0


def _read_verified(
    path: Path, network: str, unusable: Unusable, dtypes: Sequence[np.dtype[Any]], mapped: Container[str] = ()
) -> tuple[dict[str, str], dict[str, WireVector]]:
    """Metadata and tensors of a file; both empty if it is missing, damaged, another network's, or of other dtypes."""
    try:
        # safe_open does not report why it fails
        with path.open("rb") as raw, safe_open(path, framework="numpy", **_UNMAPPED) as file:
            metadata = file.metadata() or {}
            CHECKPOINT.refuse_newer(metadata.get("version"), path)
            names = file.keys()
            tensors = {name: _mapped(raw, name) if name in mapped else file.get_tensor(name) for name in names}
    except FileNotFoundError:
        return {}, {}
    except PermissionError as error:
        raise ConfigError(
            f"{path}: {error.strerror}", remedy="let this user read and write it", code="home.checkpoint-unreadable"
        ) from error
    except (OSError, SafetensorError, AttributeError, TypeError, ValueError) as error:
        unusable(path, f"it is damaged: {error}")
        return {}, {}
    if metadata.pop("checksum", None) != _checksum(tensors, metadata):
        unusable(path, "it is damaged: its checksum does not match")
        return {}, {}
    if metadata.get("network") != network:
        unusable(path, _ANOTHER_NETWORKS)
        return {}, {}
    if any(tensor.dtype not in dtypes for tensor in tensors.values()):
        unusable(path, f"it holds other dtypes than {' or '.join(dtype.name for dtype in dtypes)}")
        return {}, {}
    return metadata, tensors


def _bytes(tensor: WireVector) -> WireVector:
    return tensor.reshape(-1).view(np.uint8)


def _mapped(file: BinaryIO, name: str) -> WireVector:
    """A tensor of a file whose header the library has checked. The checksum fails unless it is flat float32."""
    file.seek(0)
    (length,) = _HEADER_BYTES.unpack(file.read(_HEADER_BYTES.size))
    begin, end = json.loads(file.read(length))[name]["data_offsets"]
    return scratch.mapped(file, _HEADER_BYTES.size + length + begin, end - begin).view(np.float32)


def _checksum(
    tensors: Mapping[str, WireVector], metadata: dict[str, str], digests: Mapping[str, Digest] | None = None
) -> str:
    """Hash metadata and the digests of tensors; None computes the digests."""
    hasher = blake3.blake3(repr(sorted(metadata.items())).encode())
    for name in sorted(tensors):
        tensor = tensors[name]
        hasher.update(f"{name!r} {tensor.dtype} {tensor.shape}".encode())
        hasher.update(digests[name] if digests is not None else digest_of_parts([_bytes(tensor)]))
    return hasher.hexdigest()
