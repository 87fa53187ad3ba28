"""Moves parameters between their devices and a (d,) float32 vector on the CPU, a chunk at a time.

On a GPU, the chunks pass through pinned memory on a separate stream. So a copy neither waits behind the kernels that
training has queued, nor delays them. The host waits once for a parcel of many chunks, and never once for each tensor.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from threading import get_ident
from typing import Protocol

import torch
from torch import Tensor

from p2pnode.aggregation.kernels import openmp, threads
from p2pnode.arrays import scratch
from p2pnode.training.devices import CPU, is_gpu, pins_memory, visiting
from p2pnode.training.host_copies import JOINED_BYTES, PARCEL_BYTES, grouped, joined, scatter, split_like
from p2pnode.training.parameters.flat_model import is_finite, require_finite

CHUNK = 2**18
"""A transfer computes with about this many numbers at once, unless one row of a parameter is longer.

This bounds the temporary memory that a transfer needs on a device.
"""

type Chunk = tuple[Tensor, slice]
"""A chunk is a view of some rows of a tensor, with its slice of the flat vector."""


class Scaling(Protocol):
    """Changes an update on its way into a vector; see `p2pnode.training.gradient_weighting.factors`.

    `apply` and `take_back` get a flat float32 chunk of the update on the CPU, and its slice of the flat vector. Several
    threads may call them.
    """

    def apply(self, change: Tensor, place: slice) -> None:
        """Changes the chunk in place, before it is added."""

    @property
    def excess(self) -> float:
        """The share by which the changed update has turned out too long. It is known once all chunks were applied."""

    def take_back(self, change: Tensor, place: slice, added: Tensor) -> None:
        """Subtracts the excess of an unchanged chunk from the part of the vector to which the chunk was added."""


class Lane:
    """Copies chunks of parameters between the CPU and one device. This base class uses plain, blocking copies.

    Only one thread may use a lane at a time, unless the device is the CPU.
    """

    def follow(self) -> None:
        """Makes the lane's later copies wait for the work that the calling thread has queued on the device so far."""

    def precede(self) -> None:
        """Makes the work that the calling thread queues on the device from now on wait for the lane's copies so far."""

    @contextmanager
    def taken(self) -> Iterator[None]:
        """Runs the device operations inside the block in order with the lane's copies."""
        yield

    def require_finite(self, parcel: Sequence[Tensor], t: int) -> None:
        """Raises `NonFinite`, which names round `t`, if one of the tensors has NaN or infinity in float32."""
        for values in parcel:
            require_finite(values.float(), t)

    def download(self, parcel: Sequence[Tensor]) -> list[Tensor]:
        """Returns each tensor as a flat float32 tensor on the CPU, which is read-only and valid until the next call."""
        return [values.to(CPU, torch.float32).flatten() for values in parcel]

    def upload(self, sources: Sequence[Tensor], parcel: Sequence[Tensor]) -> None:
        """Copies each flat float32 source into its tensor of the parcel, rounded to that tensor's dtype."""
        for source, values in zip(sources, parcel, strict=True):
            values.copy_(source.view(values.shape))


class GpuLane(Lane):
    """Copies chunks between the CPU and one GPU, on its own stream and through one pinned buffer.

    It does not change the calling thread's current GPU; `p2pnode.training.devices` explains why that matters.
    """

    def __init__(self, device: torch.device) -> None:
        self._device, self._pins = device, pins_memory(device)
        with visiting(device):
            self._stream = torch.Stream(device)
        self._buffer = torch.empty(0, dtype=torch.float32, device=CPU)
        self._uploading = False
        """This is true while an upload may still be reading the buffer."""

    def follow(self) -> None:
        with visiting(self._device):
            self._stream.wait_stream(torch.accelerator.current_stream(self._device))

    def precede(self) -> None:
        with visiting(self._device):
            torch.accelerator.current_stream(self._device).wait_stream(self._stream)

    @contextmanager
    def taken(self) -> Iterator[None]:
        with visiting(self._device), self._stream:
            yield

    def require_finite(self, parcel: Sequence[Tensor], t: int) -> None:
        if not is_finite(torch.stack([values.sum(dtype=torch.float32) for values in parcel])):
            super().require_finite(parcel, t)  # The sum of finite numbers may have overflowed.

    def download(self, parcel: Sequence[Tensor]) -> list[Tensor]:
        buffer = self._buffer_for(parcel)
        for group, place in _joinable(parcel, buffer):
            place.copy_(joined([values.float() for values in group]), non_blocking=self._pins)
        self._wait()
        return split_like(buffer, parcel)

    def upload(self, sources: Sequence[Tensor], parcel: Sequence[Tensor]) -> None:
        if self._uploading:
            self._wait()
        self._uploading, buffer = self._pins, self._buffer_for(parcel)
        for source, place in zip(sources, split_like(buffer, parcel), strict=True):
            place.copy_(source)
        for group, place in _joinable(parcel, buffer):
            scatter(place.to(self._device, non_blocking=self._pins), group)

    def _wait(self) -> None:
        # Apple's streams cannot be waited for directly, but their events can.
        self._stream.record_event().synchronize()
        self._uploading = False

    def _buffer_for(self, parcel: Sequence[Tensor]) -> Tensor:
        """Returns a part of the buffer with room for the parcel's elements. The buffer grows if it is too short."""
        length = sum(values.numel() for values in parcel)
        if len(self._buffer) < length:
            with visiting(self._device), torch.inference_mode(False):
                self._buffer = torch.empty(length, dtype=torch.float32, device=CPU, pin_memory=self._pins)
        return self._buffer[:length]


def _joinable(parcel: Sequence[Tensor], buffer: Tensor) -> Iterator[tuple[list[Tensor], Tensor]]:
    """Yields the groups of a parcel's tensors that are copied together, each with its part of the parcel's buffer."""
    begin = 0
    for group in grouped(parcel, lambda values: (None, values.numel() * buffer.itemsize), JOINED_BYTES):
        yield group, buffer[begin : (begin := begin + sum(values.numel() for values in group))]


class Transfers:
    """Copies values between a model's tensors and one flat vector, which holds the elements of all tensors in order.

    The tensors may have any devices, dtypes and memory layouts.
    """

    def __init__(self) -> None:
        self._lanes: dict[torch.device, Lane] = {}

    def follow(self, tensors: Iterable[Tensor]) -> None:
        """Makes later copies wait for the work that the calling thread has queued on the devices of these tensors.

        The thread that computed the tensors must call this before any thread reads them by `read` or `add_difference`.
        """
        for device in {tensor.device for tensor in tensors}:
            self._lane(device).follow()

    def write(self, vector: Tensor, tensors: Sequence[Tensor]) -> None:
        """Copies the flat vector into the tensors. Call it in the thread that computes with these tensors."""
        self.follow(tensors)

        def upload(lane: Lane, parcel: Sequence[Tensor], places: Sequence[slice]) -> None:
            lane.upload([vector[place] for place in places], parcel)
            _touched(vector, *places)

        self._each_parcel(tensors, upload)
        for lane in self._lanes.values():
            lane.precede()

    def read(self, tensors: Sequence[Tensor], into: Tensor) -> None:
        """Copies the tensors into the flat float32 vector `into`, which is on the CPU. `follow` must come first."""

        def download(lane: Lane, parcel: Sequence[Tensor], places: Sequence[slice]) -> None:
            for values, place in zip(lane.download(parcel), places, strict=True):
                into[place].copy_(values)
                _touched(into, place)

        self._each_parcel(tensors, download)

    def add_difference(
        self, tensors: Sequence[Tensor], base: Tensor, into: Tensor, t: int, scaling: Scaling | None = None
    ) -> None:
        """Adds to the flat vector `into` how far the tensors have moved since they were set to the flat vector `base`.

        `base` is first rounded to each tensor's dtype, so that this rounding does not count as movement. If the
        `scaling` has an excess, the tensors are read a second time, so that no copy of the update is needed.

        Raises:
            NonFinite: A tensor contains NaN or infinity. The message names round `t`, and `into` is unchanged.
        """

        def add(change: Tensor, place: slice) -> None:
            if scaling is not None:
                scaling.apply(change, place)
            into[place].add_(change)
            _touched(into, place)

        def take_back(change: Tensor, place: slice) -> None:
            assert scaling is not None
            scaling.take_back(change, place, into[place])
            _touched(into, place)

        self._require_finite(tensors, t)
        self._each_change(tensors, base, add)
        if scaling is not None and scaling.excess:
            self._each_change(tensors, base, take_back)

    def _require_finite(self, tensors: Sequence[Tensor], t: int) -> None:
        self._each_parcel(tensors, lambda lane, parcel, _places: lane.require_finite(parcel, t))

    def _each_change(
        self, tensors: Sequence[Tensor], base: Tensor, use: Callable[[Tensor, slice], None], begin: int = 0
    ) -> None:
        """Calls `use` with each chunk's difference from `base`, and with its slice of the flat vector.

        `use` may overwrite the difference, and must not keep it. The tensors' elements begin at the index `begin`.
        """
        buffers: dict[int, Tensor] = {}  # Each thread reuses one. New memory for each chunk would cost page faults.

        def subtract(lane: Lane, parcel: Sequence[Tensor], places: Sequence[slice]) -> None:
            for values, now, within in zip(parcel, lane.download(parcel), places, strict=True):
                before = base[place := slice(begin + within.start, begin + within.stop)]
                if (buffer := buffers.get(get_ident())) is None or buffer.numel() < now.numel():
                    buffer = buffers[get_ident()] = torch.empty_like(now)
                rounded = before if values.dtype == torch.float32 else before.to(values.dtype).float()
                use(torch.sub(now, rounded, out=buffer[: now.numel()]), place)
                _touched(base, place)

        self._each_parcel(tensors, subtract)

    def _each_parcel(
        self, tensors: Sequence[Tensor], use: Callable[[Lane, Sequence[Tensor], Sequence[slice]], None]
    ) -> None:
        """Calls `use` for each parcel, with its device's lane, its chunks' values and their slices of the flat vector.

        Several threads share the parcels of a large model on the CPU. A GPU's lane is used only by the calling thread.
        """
        parts = ((self._lane(parcel[0][0].device), parcel) for parcel in _parcels(chunks(tensors)))
        inference, tracks = torch.is_inference_mode_enabled(), torch.is_grad_enabled()

        def work(left: Iterator[tuple[Lane, list[Chunk]]]) -> None:
            with torch.inference_mode(inference), torch.set_grad_enabled(tracks):
                for lane, parcel in left:
                    with lane.taken():
                        use(lane, [values for values, _ in parcel], [place for _, place in parcel])

        if self._suit_threads(tensors):
            threads.share(work, list(parts))
        else:
            work(parts)

    def _suit_threads(self, tensors: Sequence[Tensor]) -> bool:
        # The work needs torch's own OpenMP threads. In any other thread, each operation would start further threads.
        if sum(each.numel() for each in tensors) < threads.PARTS_MIN * CHUNK or not openmp.available():
            return False
        return all(type(each.detach()) is Tensor and each.is_cpu for each in tensors) and not _overlap(tensors)

    def _lane(self, device: torch.device) -> Lane:
        if device not in self._lanes:
            self._lanes[device] = GpuLane(device) if is_gpu(device) else Lane()
        return self._lanes[device]


def _parcels(all_chunks: Iterable[Chunk]) -> Iterator[list[Chunk]]:
    """Groups the chunks of each GPU into parcels of at most `PARCEL_BYTES` in float32, unless one chunk is larger.

    Any other device's parcels have at most `CHUNK` numbers. The chunks of one device keep their order.
    """

    def kind_and_size(chunk: Chunk) -> tuple[torch.device, int]:
        values, _ = chunk
        room = torch.float32.itemsize if is_gpu(values.device) else PARCEL_BYTES // CHUNK
        return values.device, values.numel() * room

    return grouped(all_chunks, kind_and_size, PARCEL_BYTES)


def _overlap(tensors: Iterable[Tensor]) -> bool:
    """Returns whether any two of the tensors may share memory. Such tensors must be written in order, not in
    parallel.
    """
    extents = sorted((each.data_ptr(), _last_byte(each)) for each in tensors if each.numel())
    return any(first <= last for (_, last), (first, _) in pairwise(extents))


def _last_byte(tensor: Tensor) -> int:
    elements = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr() + elements * tensor.itemsize - 1


def _touched(vector: Tensor, *places: slice) -> None:
    """Reports used slices to `scratch.touched` in whole `CHUNK`s. A report takes longer than a small tensor's copy."""
    for place in places:
        start = place.start - place.start % CHUNK
        stop = place.stop if place.stop == vector.numel() else place.stop - place.stop % CHUNK
        if start < stop and vector.is_cpu:
            scratch.touched(vector[start:stop].detach().numpy())


def chunks(tensors: Iterable[Tensor]) -> Iterator[Chunk]:
    """Splits the tensors into chunks of whole rows, and yields a view of each chunk with its slice of the flat vector.

    A chunk has at most `CHUNK` elements, unless a single row is longer.
    """
    begin = 0
    for tensor in tensors:
        whole = tensor.detach() if tensor.ndim else tensor.detach().unsqueeze(0)
        size = whole.numel()
        for values in [whole] if size <= CHUNK else torch.split(whole, max(1, CHUNK * len(whole) // size)):
            yield values, slice(begin, begin + values.numel())
            begin += values.numel()
