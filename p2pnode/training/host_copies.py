"""Copies tensors between the host and a GPU, and lets the host wait as seldom as possible.

The host queues work for a GPU faster than the GPU does it. A plain copy in either direction blocks until that queue is
empty, and the GPU then idles until the host has filled it again. A copy through pinned memory only joins the queue.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pnode.training.datasets.batches import Batch, map_tensors, moved
from p2pnode.training.devices import CPU, is_gpu, pins_memory, visiting

PARCEL_BYTES = 2**25
"""A download makes the host wait once for about this many bytes. This bounds the pinned memory that it needs."""

JOINED_BYTES = 2**22
"""Small tensors are copied together, up to this many bytes. This bounds the memory that a copy takes on the GPU.

Each copy has a fixed cost. Without pinned memory, each also makes the host wait.
"""

AHEAD_BYTES = 2**28
"""Batches that are uploaded, but not yet used, take at most twice this many bytes, and two batches more."""


def uploaded(tensor: Tensor, device: torch.device) -> Tensor:
    """Returns the tensor on the device, as `Tensor.to` does, but without a wait. The caller may reuse the original."""
    if not (tensor.is_cpu and _is_plain(tensor) and pins_memory(device)):
        return tensor.to(device)
    with visiting(device):
        return torch.empty_like(tensor, device=CPU, pin_memory=True).copy_(tensor).to(device, non_blocking=True)


def overwrite(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Copies the second tensor of each pair, which is on the CPU, into the first, which may have any device and dtype.

    Both tensors have the same shape. The host waits for a GPU only to write a tensor of more than `JOINED_BYTES`.
    """

    def small_ones() -> Iterator[tuple[Tensor, Tensor]]:
        for target, source in pairs:
            if is_gpu(target.device) and _is_plain(target.detach()) and target.nbytes <= JOINED_BYTES:
                yield target, source
            else:
                target.copy_(source)

    for group in grouped(small_ones(), lambda pair: _kind_and_bytes(pair[0]), JOINED_BYTES):
        targets, values = [target for target, _ in group], joined([source.to(target.dtype) for target, source in group])
        scatter(uploaded(values, targets[0].device), targets)


class BatchUploads:
    """Moves batches to a device. A GPU gets them on a stream of their own, while it still computes earlier steps."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        with visiting(device):
            self._stream = torch.Stream(device) if pins_memory(device) else None
        self._mark: torch.Event | None = None
        self._bytes = 0
        """So many bytes were uploaded since the computing stream got `_mark`."""

    def moved(self, batch: Batch) -> Batch:
        """Returns the batch on the device, ready for the work that the calling thread queues from now on."""
        if self._stream is None:
            return moved(batch, self._device)
        stream, done = self._stream, dict[int, Any]()

        def once(parts: list[Any]) -> Any:  # noqa: ANN401  A tensor may serve as both an input and a label.
            if id(part := parts[0]) not in done:
                suits = isinstance(part, Tensor) and part.is_cpu and _is_plain(part)
                done[id(part)] = self._upload(part, stream) if suits else part.to(self._device)
            return done[id(part)]

        return map_tensors(once, batch)

    def _upload(self, tensor: Tensor, stream: torch.Stream) -> Tensor:
        with visiting(self._device):
            computing = torch.accelerator.current_stream(self._device)
            if self._bytes > AHEAD_BYTES:
                if self._mark is not None:
                    self._mark.synchronize()  # The GPU still has all the batches after the mark to work on.
                self._mark, self._bytes = computing.record_event(), 0
            with stream:
                copy = uploaded(tensor, self._device)
            computing.wait_stream(stream)
        copy.record_stream(computing)  # Otherwise a later upload could get its memory while a kernel still reads it.
        self._bytes += tensor.nbytes
        return copy


def to_host(vector: Tensor) -> Tensor:
    """Returns a GPU's vector as a copy on the CPU, in pinned memory if possible. Any other vector is returned as it is.

    With pinned memory, copying 10 million numbers from a GPU takes 0.7 ms instead of 24 ms.
    """
    if not is_gpu(vector.device):
        return vector
    with visiting(vector.device):
        return torch.empty_like(vector, device=CPU, pin_memory=pins_memory(vector.device)).copy_(vector)


def on_host(tensors: Iterable[Tensor], *, copied: bool = True) -> list[Tensor]:
    """Returns the tensors on the CPU, whatever their devices, dtypes and shapes are; see `each_on_host`."""
    return list(each_on_host(tensors, copied=copied))


def each_on_host(tensors: Iterable[Tensor], *, copied: bool = True) -> Iterator[Tensor]:
    """Yields a copy on the CPU of each tensor, in order, as the work that the calling thread has queued leaves it.

    The host waits for each GPU once for `PARCEL_BYTES`, and holds only so many bytes that were not yet yielded.

    Args:
        copied: false to yield a tensor that is already on the CPU without copying it.
    """
    parcel: list[Tensor] = []
    filled = 0
    for tensor in tensors:
        size = tensor.numel() * tensor.itemsize
        if filled + size > PARCEL_BYTES:
            yield from _downloaded(parcel, copied=copied)
            parcel, filled = [], 0
        parcel.append(tensor.detach())
        filled += size
    yield from _downloaded(parcel, copied=copied)


def _downloaded(parcel: list[Tensor], *, copied: bool) -> Iterator[Tensor]:
    suited = [
        (place, tensor)
        for place, tensor in enumerate(parcel)
        if is_gpu(tensor.device) and _is_plain(tensor) and tensor.nbytes <= PARCEL_BYTES
    ]
    staged: dict[int, Tensor] = {}
    for group in grouped(suited, lambda each: _kind_and_bytes(each[1]), JOINED_BYTES):
        values = joined(tensors := [tensor for _, tensor in group])
        with visiting(values.device):
            pins = pins_memory(values.device)
            arriving = torch.empty_like(values, device=CPU, pin_memory=pins).copy_(values, non_blocking=pins)
        staged.update(zip((place for place, _ in group), split_like(arriving, tensors), strict=True))
    for device in filter(pins_memory, {tensor.device for _, tensor in suited}):
        with visiting(device):
            torch.accelerator.current_stream(device).synchronize()
    for place, tensor in enumerate(parcel):
        if place in staged:  # The further copy has the tensor's layout, and is not pinned, so it may be kept for long.
            yield torch.empty_like(tensor, device=CPU).copy_(staged.pop(place).view(tensor.shape))
        else:
            yield tensor.to(CPU, copy=copied)


def grouped[Item](
    items: Iterable[Item], kind_and_size: Callable[[Item], tuple[Hashable, int]], most: int
) -> Iterator[list[Item]]:
    """Yields groups of items of one kind, whose sizes add up to at most `most` unless a single item is larger.

    The items of each kind keep their order.
    """
    begun: dict[Hashable, list[Item]] = {}
    filled = Counter[Hashable]()
    for item in items:
        kind, size = kind_and_size(item)
        if kind in begun and filled[kind] + size > most:
            yield begun.pop(kind)
            filled[kind] = 0
        begun.setdefault(kind, []).append(item)
        filled[kind] += size
    yield from begun.values()


def joined(tensors: Sequence[Tensor]) -> Tensor:
    """Returns the elements of these tensors, which have one device and dtype, in one contiguous vector for reading."""
    return tensors[0].contiguous().flatten() if len(tensors) == 1 else torch.cat([each.flatten() for each in tensors])


def split_like(flat: Tensor, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Splits a flat tensor into one view for each of the tensors, with as many elements."""
    return list(flat.split_with_sizes([each.numel() for each in tensors]))


def scatter(flat: Tensor, tensors: Sequence[Tensor]) -> None:
    """Copies the consecutive parts of a flat tensor into these tensors, and so undoes `joined`."""
    for tensor, part in zip(tensors, split_like(flat, tensors), strict=True):
        tensor.copy_(part.view(tensor.shape))


def _kind_and_bytes(tensor: Tensor) -> tuple[Hashable, int]:
    return (tensor.device, tensor.dtype), tensor.nbytes


def _is_plain(tensor: Tensor) -> bool:
    """Returns whether the tensor is dense, of no subclass and outside autograd, so that any copy of its values serves.

    A tensor in float8 does not count, because few operations support it.
    """
    float8 = tensor.is_floating_point() and tensor.itemsize == 1
    special = tensor.requires_grad or tensor.is_quantized or tensor.is_nested or float8
    return type(tensor) is Tensor and tensor.layout == torch.strided and not special
