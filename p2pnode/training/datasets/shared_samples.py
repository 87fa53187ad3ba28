"""Identifies samples by where they are stored, to find those that two data sets share or that one data set holds twice.

It does not compare the content of samples, so it cannot find copies.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset


def indices_of(subset: Subset[Any]) -> npt.NDArray[np.int64]:
    """Returns the indices of a subset as an array. The user may have given them as a tensor on any device."""
    indices: object = subset.indices
    return np.asarray(indices.cpu() if isinstance(indices, Tensor) else indices, np.int64)


def identities(data: Any, samples: int) -> npt.NDArray[np.complex128]:  # noqa: ANN401  any form of data
    """Returns a number for each of a data set's `samples` samples that identifies where the sample is stored in memory.

    Two samples get the same number if they are the same stored sample, also through a `Subset` or `ConcatDataset`. A
    row of a tensor or array, or an object in a list, is identified by its address. Any other sample is identified by a
    complex number: the address of its data set is the real part, and its position is the imaginary part.
    """
    if isinstance(data, Subset):
        whole: Any = data.dataset
        return identities(whole, len(whole))[indices_of(data)]
    if isinstance(data, ConcatDataset):
        parts: Sequence[Any] = data.datasets
        return np.concatenate([identities(part, len(part)) for part in parts])
    columns = data.tensors if isinstance(data, TensorDataset) else data
    columns = tuple(columns.values()) if isinstance(columns, Mapping) else columns
    positions = np.arange(samples, dtype=np.complex128)
    if type(columns) is list and len(columns) == samples and not isinstance(columns[0], int | float | str):
        return np.array([id(sample) for sample in columns], np.complex128)
    holder = columns[0] if isinstance(columns, tuple | list) and len(columns) != samples else data
    if isinstance(holder, Tensor) and holder.stride(0):
        # The addresses of Intel's GPUs have high bits, beside which float64 could not tell rows apart.
        return holder.data_ptr() % 2**52 + positions * (holder.stride(0) * holder.element_size())
    if isinstance(holder, np.ndarray) and holder.strides[0]:
        return np.asarray(holder.ctypes.data + positions * holder.strides[0])
    return id(holder) + positions * 1j
