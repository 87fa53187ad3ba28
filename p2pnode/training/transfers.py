"""Moves parameters between their devices and a (d,) float32 vector on the CPU, a chunk at a time.

On CUDA, each chunk passes through pinned memory on a stream of its own. So a copy neither waits behind the kernels that
training has queued, nor delays them, and it pins only one chunk.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from p2pnode import scratch
from p2pnode.training.flat_model import require_finite

CHUNK = 2**18
"""Numbers that are handled at once, unless one row of a parameter is longer. It bounds temporary memory."""


class Lane:
    """The way between the CPU and a device. One thread uses it at a time."""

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
        for values, place in chunks(tensors):
            with (lane := self._lane(values.device)).taken():
                lane.upload(vector[place], values)
            _touched(vector[place])
        for lane in self._lanes.values():
            lane.precede()

    def add_difference(self, tensors: Sequence[Tensor], base: Tensor, into: Tensor, t: int) -> None:
        """Add how far the tensors have moved since they were set to `base`. Its rounding is no part of that.

        Raises:
            NonFinite: naming round t, if a tensor has NaN or infinity; `into` is unchanged.
        """
        for values, _ in chunks(tensors):
            with self._lane(values.device).taken():
                require_finite(values.float(), t)
        for values, place in chunks(tensors):
            with (lane := self._lane(values.device)).taken():
                into[place] += lane.download(values) - base[place].to(values.dtype).float()
            _touched(base[place], into[place])

    def _lane(self, device: torch.device) -> Lane:
        if device not in self._lanes:
            self._lanes[device] = lane_to(device)
        return self._lanes[device]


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
