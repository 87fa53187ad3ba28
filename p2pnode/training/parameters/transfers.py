"""Moves parameters between their devices and a (d,) float32 vector on the CPU, a chunk at a time.

On CUDA, each chunk passes through pinned memory on a separate stream. So a copy neither waits behind the kernels that
training has queued, nor delays them, and only one chunk is pinned.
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
"""A transfer handles about this many numbers at once, unless one row of a parameter is longer.

This bounds the temporary memory that a transfer needs.
"""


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
        """Runs the device operations inside the block in order with the lane's copies: on CUDA, on the lane's
        stream.
        """
        yield

    def download(self, values: Tensor) -> Tensor:
        """Returns the values as a flat float32 tensor on the CPU, which is read-only and valid until the next call."""
        return values.to("cpu", torch.float32).flatten()

    def upload(self, source: Tensor, values: Tensor) -> None:
        """Copies the flat float32 tensor `source` into the device's tensor `values`, rounded to the dtype of
        `values`.
        """
        values.copy_(source.view(values.shape))


class CudaLane(Lane):
    """Copies chunks between the CPU and one GPU, on its own CUDA stream and through a pinned buffer.

    It does not change the calling thread's current GPU; `p2pnode.training.devices` explains why that matters.
    """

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
        # An earlier upload may still be reading the buffer.
        self._stream.synchronize()
        if len(self._pinned) < length:
            with torch.cuda.device(self._device):
                self._pinned = torch.empty(max(CHUNK, length), dtype=torch.float32, device="cpu", pin_memory=True)
        return self._pinned[:length]


def lane_to(device: torch.device) -> Lane:
    """Returns a new `Lane` for copies between the CPU and the device: a `CudaLane` for CUDA, and otherwise a plain
    one.
    """
    return CudaLane(device) if device.type == "cuda" else Lane()


class Transfers:
    """Copies values between a model's tensors and one flat vector, which holds the elements of all tensors in order.

    The tensors may have any devices, dtypes and memory layouts.
    """

    def __init__(self) -> None:
        self._lanes: dict[torch.device, Lane] = {}

    def follow(self, tensors: Iterable[Tensor]) -> None:
        """Makes later copies wait for the work that the calling thread has queued on the devices of these tensors.

        The thread that computed the tensors must call this before any thread reads them by `add_difference`.
        """
        for device in {tensor.device for tensor in tensors}:
            self._lane(device).follow()

    def write(self, vector: Tensor, tensors: Sequence[Tensor]) -> None:
        """Copies the flat vector into the tensors. Call it in the thread that computes with these tensors."""
        self.follow(tensors)

        def upload(lane: Lane, values: Tensor, place: slice) -> None:
            lane.upload(source := vector[place], values)
            _touched(source)

        self._each_chunk(tensors, upload)
        for lane in self._lanes.values():
            lane.precede()

    def add_difference(self, tensors: Sequence[Tensor], base: Tensor, into: Tensor, t: int) -> None:
        """Adds to the flat vector `into` how far the tensors have moved since they were set to the flat vector `base`.

        `base` is first rounded to each tensor's dtype, so that this rounding does not count as movement.

        Raises:
            NonFinite: A tensor contains NaN or infinity. The message names round `t`, and `into` is unchanged.
        """

        def add(lane: Lane, values: Tensor, place: slice) -> None:
            before, update = base[place], into[place]
            update += lane.download(values) - before.to(values.dtype).float()
            _touched(before, update)

        self._each_chunk(tensors, lambda _lane, values, _place: require_finite(values.float(), t))
        self._each_chunk(tensors, add)

    def _each_chunk(self, tensors: Sequence[Tensor], use: Callable[[Lane, Tensor, slice], None]) -> None:
        """Calls `use` for each chunk of the tensors, with its device's lane, its values and its slice of the flat
        vector.

        Several threads share the chunks of a large model on the CPU. A GPU's lane is used only by the calling thread.
        """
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
        # The work needs torch's own OpenMP threads. In any other thread, each operation would start further threads.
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
    """Returns whether any two of the tensors may share memory. Such tensors must be written in order, not in
    parallel.
    """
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
    """Splits the tensors into chunks of whole rows, and yields a view of each chunk with its slice of the flat vector.

    A chunk has at most `CHUNK` elements, unless a single row is longer.
    """
    begin = 0
    for tensor in tensors:
        whole = tensor.detach() if tensor.ndim else tensor.detach().unsqueeze(0)
        for values in torch.split(whole, max(1, CHUNK * len(whole) // max(1, whole.numel()))):
            yield values, slice(begin, begin + values.numel())
            begin += values.numel()
