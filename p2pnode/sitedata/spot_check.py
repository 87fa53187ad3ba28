"""Recognizes a data set that is read on demand, so that a restarted node notices another split of the same size."""

from collections.abc import Iterator, Mapping
from typing import Any

import blake3
import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.datasets.shared_samples import indices_of

_SAMPLES = 12


def spot_check(samples: Samples, rows: Tensor | None = None, *, reads: bool = True) -> str:
    """A digest of the chosen indices and of some samples. Empty for tensors, which `digest_of` covers.

    Args:
        rows: those of the samples that a loader's sampler draws; None for all.
        reads: False if only a loader's workers may open the data set.
    """
    parts = [] if rows is None else [rows.sort().values.numpy().tobytes()]
    if samples.tensors is None:
        parts += _indices(samples.source)
        if reads and not samples.workers:
            first, again = (_read(samples) for _ in range(2))
            parts += [first] if first == again else []  # it may have a generator of its own
    return blake3.blake3(b"".join(parts)).hexdigest(8) if parts else ""


def _indices(data: object) -> Iterator[bytes]:
    if isinstance(data, Subset):
        yield np.sort(indices_of(data)).tobytes()
        yield from _indices(data.dataset)
    elif isinstance(data, ConcatDataset):
        for part in data.datasets:
            yield from _indices(part)


def _read(samples: Samples) -> bytes:
    """A `Subset` may hold the same samples in another order, so its lowest indices are read."""
    data: Any = samples.source
    order = np.argsort(indices_of(data)) if isinstance(data, Subset) else range(len(samples))
    digest = blake3.blake3()
    with seeded(seed_sequence(0, Stream.SAMPLES), torch.device("cpu")):
        try:
            for index in order[:: max(1, len(order) // _SAMPLES)][:_SAMPLES]:
                for part in _bytes(data[int(index)]):
                    digest.update(part)
        except Exception:  # training will report it, or reads whole batches
            return b""
    return digest.digest()


def _bytes(value: object) -> Iterator[bytes]:
    if isinstance(value, Tensor) and value.layout == torch.strided:
        flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu").copy_(value.detach().flatten())
        yield flat.view(torch.uint8).numpy().tobytes()
    elif isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        yield value.tobytes()
    elif isinstance(value, str | int | float):
        yield repr(value).encode()
    elif isinstance(value, Mapping | tuple | list):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _bytes(part)
