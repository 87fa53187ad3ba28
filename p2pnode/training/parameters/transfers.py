"""Moves parameters between their devices and a (d,) float32 vector on the CPU, a chunk at a time.

On CUDA, each chunk passes through pinned memory on a stream of its own. So a copy neither waits behind the kernels that
training has queued, nor delays them, and it pins only one chunk.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise

import torch
from torch import Tensor

from p2pnode.aggregation.kernels import openmp, threads
from p2pnode.arrays import scratch
from p2pnode.training.parameters.flat_model import require_finite

CHUNK = 2**18
"""Numbers that are handled at once, unless one row of a parameter is longer. It bounds temporary memory."""


class Lane:
    """The way between the CPU and a device. One thread uses it at a time, unless that device is the CPU."""

    def follow(self) -> None:
        """Let later copies wait for what the calling thread has queued on the device so far."""

    def precede(self) -> None:
        """Let what the calling thread queues from now on wait for the copies so far."""

    @contextmanager
    def taken(self) -> Iterator[None]:
        """Operations inside are part of the copies."""
        yield

    def download(self, values: Tensor) -> Tensor:
        """The values as flat float32 on the CPU, read-only and valid until the next call."""
        return values.to("cpu", torch.float32).flatten()

    def upload(self, source: Tensor, values: Tensor) -> None:
        """Set the values to these flat float32 ones, rounded to their dtype."""
        values.copy_(source.view(values.shape))


class CudaLane(Lane):
    """A stream, and a pinned buffer. It leaves the calling thread's current GPU alone; see `devices`."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        with torch.cuda.device(device):
            self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._pinned = torch.empty(0, device="cpu")

    def follow(self) -> None:
        with torch.cuda.device(self._device):
            self._stream.wait_stream(torch.cuda.current_stream(self._device))

    def precede(self) -> None:
        with torch.cuda.device(self._device):
            torch.cuda.current_stream(self._device).wait_stream(self._stream)

    @contextmanager
    def taken(self) -> Iterator[None]:
        with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            yield

    def download(self, values: Tensor) -> Tensor:
        buffer = self._buffer(values.numel())
        buffer.view(values.shape).copy_(values.float().contiguous(), non_blocking=True)
        self._stream.synchronize()
        return buffer

    def upload(self, source: Tensor, values: Tensor) -> None:
        staged = self._buffer(len(source)).copy_(source) if source.is_cpu else source
        values.copy_(staged.view(values.shape).to(values.device, non_blocking=True))

    def _buffer(self, length: int) -> Tensor:
        self._stream.synchronize()  # an upload may still read it
        if len(self._pinned) < length:
            with torch.cuda.device(self._device):
                self._pinned = torch.empty(max(CHUNK, length), dtype=torch.float32, device="cpu", pin_memory=True)
        return self._pinned[:length]


def lane_to(device: torch.device) -> Lane:
    """A new lane that suits the device."""
    return CudaLane(device) if device.type == "cuda" else Lane()


class Transfers:
    """Copies tensors whose elements, in order, make up the vector. They may have any devices, dtypes and layouts."""

    def __init__(self) -> None:
        self._lanes: dict[torch.device, Lane] = {}

    def follow(self, tensors: Iterable[Tensor]) -> None:
        """The thread that has computed these tensors calls this before any thread reads them by `add_difference`."""
        for device in {tensor.device for tensor in tensors}:
            self._lane(device).follow()

    def write(self, vector: Tensor, tensors: Sequence[Tensor]) -> None:
        """Set the tensors to the vector, in the thread that computes with them."""
        self.follow(tensors)

        def upload(lane: Lane, values: Tensor, place: slice) -> None:
            lane.upload(source := vector[place], values)
            _touched(source)

        self._each_chunk(tensors, upload)
        for lane in self._lanes.values():
            lane.precede()

    def add_difference(self, tensors: Sequence[Tensor], base: Tensor, into: Tensor, t: int) -> None:
        """Add how far the tensors have moved since they were set to `base`. Its rounding is no part of that.

        Raises:
            NonFinite: naming round t, if a tensor has NaN or infinity; `into` is unchanged.
        """

        def add(lane: Lane, values: Tensor, place: slice) -> None:
            before, update = base[place], into[place]
            update += lane.download(values) - before.to(values.dtype).float()
            _touched(before, update)

        self._each_chunk(tensors, lambda _lane, values, _place: require_finite(values.float(), t))
        self._each_chunk(tensors, add)

    def _each_chunk(self, tensors: Sequence[Tensor], use: Callable[[Lane, Tensor, slice], None]) -> None:
        """Threads share the chunks of a large model on the CPU. A GPU's lane stays with the calling thread."""
        parts = ((self._lane(values.device), values, place) for values, place in chunks(tensors))
        inference, tracks = torch.is_inference_mode_enabled(), torch.is_grad_enabled()

        def work(left: Iterator[tuple[Lane, Tensor, slice]]) -> None:
            with torch.inference_mode(inference), torch.set_grad_enabled(tracks):
                for lane, values, place in left:
                    with lane.taken():
                        use(lane, values, place)

        if self._suit_threads(tensors):
            threads.share(work, list(parts))
        else:
            work(parts)

    def _suit_threads(self, tensors: Sequence[Tensor]) -> bool:
        # Only in torch's own threads does an operation start no further ones.
        if sum(each.numel() for each in tensors) < threads.PARTS_MIN * CHUNK or not openmp.available():
            return False
        if not all(type(each.detach()) is Tensor and type(self._lane(each.device)) is Lane for each in tensors):
            return False
        return all(each.is_cpu for each in tensors) and not _overlap(tensors)

    def _lane(self, device: torch.device) -> Lane:
        if device not in self._lanes:
            self._lanes[device] = lane_to(device)
        return self._lanes[device]


def _overlap(tensors: Iterable[Tensor]) -> bool:
    """Whether two may share memory. The later one must then be written last."""
    extents = sorted((each.data_ptr(), _last_byte(each)) for each in tensors if each.numel())
    return any(first <= last for (_, last), (first, _) in pairwise(extents))


def _last_byte(tensor: Tensor) -> int:
    elements = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr() + elements * tensor.itemsize - 1


def _touched(*pieces: Tensor) -> None:
    for piece in pieces:
        if piece.is_cpu:
            scratch.touched(piece.detach().numpy())


def chunks(tensors: Iterable[Tensor]) -> Iterator[tuple[Tensor, slice]]:
    """Views of some rows of each tensor, and their place in the vector."""
    begin = 0
    for tensor in tensors:
        whole = tensor.detach() if tensor.ndim else tensor.detach().unsqueeze(0)
        for values in torch.split(whole, max(1, CHUNK * len(whole) // max(1, whole.numel()))):
            yield values, slice(begin, begin + values.numel())
            begin += values.numel()
