"""Saves an optimizer's state so that a step can be undone, and packs the state for checkpoints.

Neither operation doubles the memory that a large state takes, and neither takes any on a GPU.
"""

import copy
import io
import os
import tempfile
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from p2pnode.legacy.formats import Format
from p2pnode.legacy.records import upgrade_optimizer_state
from p2pnode.system.files import write_all
from p2pnode.training.devices import CPU
from p2pnode.training.host_copies import each_on_host

type State = Any
"""An optimizer's state consists of tensors and plain values, nested in dicts, lists and tuples."""

MEMORY_BYTES_MAX = 2**25
"""A saved optimizer state keeps about this many bytes of its tensors in memory.

Its other large tensors go to a temporary file without a name, which is never flushed.
"""

_APART_BYTES_MIN = 2**16
"""A tensor of at least this many bytes becomes a separate entry of a checkpoint, which avoids copying it.

A smaller tensor is serialized with the rest of the state, and a `SavedState` always keeps it in memory.
"""

_FORMAT = Format("optimizer state", 2)
"""This is the format of an optimizer's state in a checkpoint."""


@dataclass(frozen=True, slots=True)
class _Kept:
    """This placeholder stands for a tensor of a saved state.

    Args:
        values: the tensor's copy on the CPU. If it is in the temporary file, this has only its shape and dtype.
        offset: the position of the tensor's first byte in that file, or None if it is in memory.
        device: the device to which the tensor returns when it is read.
    """

    values: Tensor
    offset: int | None
    device: torch.device


@dataclass(frozen=True, slots=True)
class _Wrapper:
    """This placeholder stands for a tensor that consists of other tensors, such as a quantized moment of torchao.

    Such a subclass supports few operations. But it names its parts, and builds itself from them, for `torch.compile`.

    Args:
        parts: the inner tensors or their placeholders, by name.
        rest: the further arguments of the subclass's `__tensor_unflatten__`.
    """

    kind: Any
    parts: dict[str, Any]
    rest: tuple[Any, ...]


class SavedState:
    """This class keeps a copy of an optimizer's state for a rollback, in a temporary file beyond a memory limit.

    Args:
        folder: the folder for the temporary file. If it is None, or a write fails, the tensors stay in memory.
    """

    def __init__(self, state: State, folder: Path | None) -> None:
        self._folder = folder
        self._file: io.FileIO | None = None
        self._room = MEMORY_BYTES_MAX
        self._state = _mapped_on_host(state, self._keep)

    def read(self) -> State:
        """Returns a new copy of the saved state, which the caller may change, with each tensor on its device."""
        return _mapped(self._state, lambda kept: self._load(kept).to(kept.device))

    def read_on_host(self) -> State:
        """Returns a new copy of the saved optimizer state with all tensors on the CPU."""
        return _mapped(self._state, self._load)

    def _keep(self, tensor: Tensor, device: torch.device) -> _Kept:
        """Saves a tensor that is on the CPU now, and came from the device."""
        if tensor.nbytes > max(self._room, _APART_BYTES_MIN) and self._folder is not None:
            with suppress(OSError):
                if self._file is None:
                    self._file = tempfile.TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115
                    weakref.finalize(self, self._file.close)
                offset = self._file.seek(0, os.SEEK_END)
                write_all(self._file.fileno(), _bytes(tensor).numpy().data)
                return _Kept(tensor.to("meta"), offset, device)
        self._room -= tensor.nbytes
        return _Kept(tensor.clone() if device == CPU else tensor, None, device)

    def _load(self, kept: _Kept) -> Tensor:
        if kept.offset is None:
            return kept.values.clone()
        assert self._file is not None
        tensor = torch.empty(kept.values.shape, dtype=kept.values.dtype, device=CPU)
        with io.BufferedReader(io.FileIO(self._file.fileno(), closefd=False)) as file:
            file.seek(kept.offset)
            file.readinto(_bytes(tensor).numpy().data)
        return tensor


def pack(settings: str, state: State) -> dict[str, Tensor]:
    """Serializes an optimizer's state and the text of its settings into named uint8 tensors on the CPU.

    Each large tensor of the state becomes an entry of its own. If it is on the CPU, the entry shares its memory.
    """
    entries: dict[str, Tensor] = {}

    def set_apart(tensor: Tensor, _device: torch.device) -> Tensor:
        if tensor.nbytes < _APART_BYTES_MIN:
            return tensor
        entries[f"optimiser.{len(entries)}"] = _bytes(tensor)
        return tensor.to("meta")

    file = io.BytesIO()
    torch.save({"version": _FORMAT.version, "settings": settings, "state": _mapped_on_host(state, set_apart)}, file)
    return {"optimiser": torch.frombuffer(file.getbuffer(), dtype=torch.uint8), **entries}


def unpack(entries: Mapping[str, Tensor], *, copied: bool = True) -> tuple[str, State]:
    """Returns the text of an optimizer's settings and its state, from the checkpoint entries that `pack` made.

    Args:
        copied: true to copy the large tensors of the state, which otherwise share their memory with the entries.

    Raises:
        NewerFormat: if a later release packed the state.
    """
    saved = torch.load(io.BytesIO(entries["optimiser"].numpy().tobytes()), "cpu", weights_only=True)
    _FORMAT.refuse_newer(saved.get("version"), "checkpoint")
    apart = (entries[f"optimiser.{number}"] for number in range(len(entries)))

    def put_back(tensor: Tensor) -> Tensor:
        return next(apart).to(copy=copied).view(tensor.dtype).view(tensor.shape) if tensor.is_meta else tensor

    return saved["settings"], _mapped(upgrade_optimizer_state(saved["state"]), put_back)


def _mapped(state: State, function: Callable[[Any], Any]) -> State:
    """Returns a deep copy of a state, with the function's result in place of each tensor or tensor placeholder.

    Of a tensor that consists of other tensors, the function gets these parts.
    """
    if isinstance(state, Tensor) and hasattr(state, "__tensor_flatten__"):
        names, context = state.__tensor_flatten__()
        parts = {name: getattr(state, name) for name in names}
        state = _Wrapper(type(state), parts, (context, state.shape, state.stride()))
    if isinstance(state, _Wrapper):
        parts = _mapped(state.parts, function)
        if all(isinstance(each, Tensor) for each in parts.values()):
            return state.kind.__tensor_unflatten__(parts, *state.rest)
        return replace(state, parts=parts)
    if isinstance(state, Tensor | _Kept):
        return function(state)
    if type(state) is dict:
        return {key: _mapped(value, function) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(_mapped(value, function) for value in state)
    return copy.deepcopy(state)


def _mapped_on_host(state: State, function: Callable[[Tensor, torch.device], Any]) -> State:
    """Works like `_mapped`, but gives the function each tensor on the CPU, with the device from which it came."""
    tensors: list[Tensor] = []
    _mapped(state, tensors.append)
    arrived = each_on_host(tensors, copied=False)
    return _mapped(state, lambda tensor: function(next(arrived), tensor.device))


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)
