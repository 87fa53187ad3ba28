"""Gives one interface to all forms of data: a `DataLoader`, an indexable data set, or tensors with a row per sample.

The module `batches` describes the forms that a batch can have.

A restarted node must draw the same batches again, so the seed in the genesis decides the training batches. The node
therefore uses only some parts of a `DataLoader`: its data set, its collate function, its workers, and the weights or
the subset of its sampler. The loader's order and batch size have no effect on training.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch, inputs_and_labels, map_tensors, moved, samples_in
from p2pnode.training.datasets.failed_samples import read_batch
from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.shared_samples import identities

_PIECE = 1000
"""This many samples are read at a time to collect a data set's labels, unless its `DataLoader` sets a batch size."""


_LABELS = "labels"
"""A sample that is a mapping holds its labels under this key."""


def _arrays_as_tensors(given: object) -> object:
    """Converts a tuple or pair of NumPy arrays or data frames into tensors, and returns anything else unchanged.

    Numbers in float64 are converted to torch's default dtype, which new models have.
    """
    match given:
        case tuple() | [_, _] if all(hasattr(part, "to_numpy") or isinstance(part, np.ndarray) for part in given):
            parts = [torch.from_numpy(_numbers(part)) for part in given]
            return tuple(part.to(torch.get_default_dtype()) if part.dtype == torch.float64 else part for part in parts)
    return given


def _numbers(part: Any) -> npt.NDArray[Any]:  # noqa: ANN401  an array, a series or a data frame
    """Returns an array, a pandas series or a data frame as a numeric NumPy array.

    The columns of a frame may differ in type. Missing values of pandas (NA) become NaN.

    Raises:
        ConfigError: if a column or the array does not hold numbers.
    """
    array = np.array(part)
    if array.dtype.kind in "biufc":
        return array
    if hasattr(part, "iloc") and array.ndim == 2:
        return np.column_stack([_numbers(column) for _, column in part.items()]).astype(np.float64)
    try:
        if array.dtype.kind != "O":
            raise TypeError(array.dtype)  # noqa: TRY301
        return np.array(part.to_numpy(object, na_value=np.nan) if hasattr(part, "iloc") else array, np.float64)
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"data: {f'column {part.name!r}' if hasattr(part, 'name') else 'an array'} is not of numbers ({error})",
            remedy="encode it by one list of categories for all sites, or train on the file by --table",
            code="data.not-numeric",
        ) from error


def _collate_and_change(collate: Callable[[Any], Batch], change: Callable[[Batch], Batch], samples: object) -> Batch:
    return change(collate(samples))


class Samples:
    """This class wraps a user's data set of any supported form, and reads its features and labels by index.

    Data that are given as tensors are held in the CPU's memory. Any other samples are read when they are needed, and
    may be on any device.

    Args:
        given: a `DataLoader`, an indexable data set, or tensors, arrays or data frames with one row per sample.
        what: the name of the data in error messages.

    Attributes:
        weights: a tensor of shape (N,) that says how often each sample is drawn for training, relative to the others.
            No weight is negative. It is None if all samples are equally likely.
        loader: the `DataLoader` that was given, or None.
        source: the data set, arrays or data frames as the user gave them, with any names of columns and classes. Of a
            `DataLoader`, it is the part of its data set that its sampler can draw.
        tensors: all samples as one batch if they are held as tensors, and None if they are read on demand.

    Raises:
        ConfigError: if the data cannot be indexed, are empty or not numeric, or have an unsupported sampler.
    """

    def __init__(self, given: object, what: str = "data") -> None:
        self._what = what
        self.loader = given if isinstance(given, DataLoader) else None
        self.source = given
        given = _arrays_as_tensors(given)
        self._collate: Callable[[list[Any]], Any] = default_collate
        self.weights: Tensor | None = None
        self._batch_size: int | None = None
        self._drop_last = False
        if isinstance(given, DataLoader):
            self._collate = given.collate_fn
            self.source = given = self._sampled(given)
        if isinstance(given, IterableDataset) or not hasattr(given, "__getitem__") or not hasattr(given, "__len__"):
            raise ConfigError(
                f"{what}: a {type(given).__name__} cannot be indexed, and a restarted node must draw the same samples "
                "again",
                remedy="give list(data) if it fits in memory, or a data set with __getitem__ and __len__",
                code="data.not-indexable",
            )
        self._dataset: Any = given
        self.tensors = _tensors(given) if self._collate is default_collate else None
        if self.tensors is None and isinstance(given, Mapping):
            raise ConfigError(
                f"{what}: a {type(given).__name__} of {', '.join(map(str, given))} has no numbered samples",
                remedy="give one data set, or tensors with one row per sample",
                code="data.mapping-without-samples",
            )
        if not len(self):
            raise ConfigError(f"{what}: no samples", remedy="give at least one", code="data.empty")

    def __len__(self) -> int:
        return len(self._dataset) if self.tensors is None else samples_in(self.tensors)

    def mapped(self, change: Callable[[Batch], Batch]) -> Samples:
        """Returns a copy of this data set that draws the same samples, but applies `change` to its batches."""
        other = copy.copy(self)
        vars(other).pop("labels", None)
        if self.tensors is None:
            other._collate = partial(_collate_and_change, self._collate, change)
        else:
            other.tensors = change(self.tensors)
        return other

    @property
    def draws(self) -> bool:
        """Returns whether reading a sample may use the global random generators, as augmentation does.

        That is possible for all data that are not held as plain tensors.
        """
        return self.tensors is None

    @property
    def workers(self) -> int:
        """Returns the number of worker processes that the user's `DataLoader` asks for to read the samples.

        The number is 0 without a loader, and for data that are held as plain tensors.
        """
        return self.loader.num_workers if self.loader is not None and self.tensors is None else 0

    def identities(self) -> npt.NDArray[np.complex128]:
        """Returns a number for each sample that says where it is stored, to find shared or repeated samples.

        The same stored sample has the same number in every data set. A copy of it has another number.
        """
        return identities(self.source, len(self))

    def unused(self, *, training: bool) -> list[str]:
        """Returns a warning for each feature of the user's loader or data set that the node ignores.

        Args:
            training: true if these samples are the training data, and false if they are the test data.
        """
        loader, found = self.loader, []
        if loader is not None and type(loader).__iter__ is not DataLoader.__iter__:
            found.append(
                f"the node reads the data set itself, and never calls {type(loader).__name__}.__iter__. Remedy: change "
                "batches in collate_fn, or use p2pnode.attach in your own loop"
            )
        if not training and self.weights is not None:
            found.append("each sample counts once; the weights of its sampler are not used")
        if training and hasattr(self._dataset, "set_epoch"):
            found.append("the node never calls set_epoch. Remedy: draw from torch's randomness, which each step seeds")
        return [f"{self._what}: {text}" for text in found]

    @cached_property
    def labels(self) -> Tensor:
        """Returns the labels of all samples in order, in one tensor on the CPU. This may have to read every sample.

        Raises:
            ConfigError: if a batch's labels are neither a tensor, nor a mapping with a tensor under the key `labels`.
        """
        if self.tensors is not None:
            return self._labels_in(inputs_and_labels(self.tensors)[1])
        # The seed is fixed, because all members must read the same labels even if the data set draws random numbers.
        with seeded(seed_sequence(0, Stream.SAMPLES), torch.device("cpu")):
            taken = [
                self.take(rows)[1]
                for rows in torch.split(torch.arange(len(self), device="cpu"), self._batch_size or _PIECE)
            ]
        return torch.cat([self._labels_in(part) for part in taken]).cpu()

    def take(self, numbers: Tensor) -> tuple[Batch, Batch]:
        """Returns the samples with the indices `numbers`, in this order, as one batch of (features, labels)."""
        if self.tensors is not None:
            return inputs_and_labels(map_tensors(lambda parts: _rows_at(parts[0], numbers), self.tensors))
        return inputs_and_labels(read_batch(self._dataset, numbers.tolist(), self._collate, self._what))

    def take_apart(self, numbers: Tensor) -> list[tuple[Batch, Batch]]:
        """Returns the samples with these indices as (features, labels) batches in which none affects another.

        Samples that are held as tensors come in one batch. Any other sample comes in a batch of its own, because a
        collate function could mix it with others.
        """
        apart = [numbers] if self.tensors is not None else torch.split(numbers, 1)
        return [self.take(part) for part in apart if len(part)]

    def batches(self, most: int, limit: int | None = None) -> Sequence[Tensor]:
        """Returns the sample indices of each batch for one pass over the data, such as an evaluation.

        The batches have the batch size of the user's `DataLoader`. If the loader has `drop_last`, a last incomplete
        batch is left out. The batches come in the data's order, except in a full pass with worker processes, where
        their order is scattered.

        Args:
            most: the batch size, at least 1, if there is no `DataLoader`.
            limit: the largest number of samples in the pass, at least 1, or None for all. These samples are spread over
                all the data, because the data may be sorted.
        """
        count = min(limit or len(self), len(self))
        batches = torch.split(_spread(count, len(self)), self._batch_size or most)
        incomplete = len(batches[-1]) < len(batches[0])
        batches = batches[:-1] if self._drop_last and incomplete else batches
        # Workers read whole batches, and an evaluation may take only the first few, so these must cover all the data.
        if self.workers and limit is None:
            return [batches[index] for index in _scattered(len(batches)).argsort().tolist()]
        return batches

    def relabelled(self, relabel: Callable[[Tensor], Tensor]) -> Samples:
        """Returns a data set with the same features, whose labels are changed by the function `relabel`.

        The result has no sampling weights, so all its samples are equally likely.
        """

        def changed(batch: Batch) -> Batch:
            labels = relabel(self._labels_in(inputs_and_labels(batch)[1]))
            return {**batch, _LABELS: labels} if isinstance(batch, Mapping) else (*batch[:-1], labels)

        if self.tensors is not None:
            return Samples(changed(self.tensors), self._what)
        size, collate = self._batch_size or _PIECE, self._collate
        loader = DataLoader(
            self._dataset, size, drop_last=self._drop_last, collate_fn=lambda samples: changed(collate(samples))
        )
        return Samples(loader, self._what)

    def _labels_in(self, labels: Batch) -> Tensor:
        """Returns the tensor of labels in the label part of a batch, and raises ConfigError if there is none."""
        found = labels.get(_LABELS) if isinstance(labels, Mapping) else labels
        if isinstance(found, Tensor):
            return found
        raise ConfigError(
            f"{self._what}: the labels in a {type(labels).__name__} are not known, but alpha and label-flip need them",
            remedy=f"leave these out, or let collate_fn return (features, labels), or a mapping with {_LABELS!r}",
            code="data.labels-not-found",
        )

    def _sampled(self, loader: DataLoader[Any]) -> object:
        """Returns the loader's data set, restricted to the samples that its sampler can draw.

        It also records the loader's batch size, its `drop_last`, and the weights of its sampler.

        Raises:
            ConfigError: if the loader forms no batches, or has a sampler whose draws the node cannot reproduce.
        """
        data: Any = loader.dataset
        sampler: object = loader.batch_sampler
        if isinstance(data, IterableDataset):
            return data  # The caller rejects it.
        if loader.batch_sampler is None:
            raise ConfigError(
                f"{self._what}: its DataLoader joins no samples, because of batch_size=None",
                remedy="give the data set alone, or a batch size",
                code="data.loader-without-batches",
            )
        if type(loader.batch_sampler) is BatchSampler:
            sampler = loader.batch_sampler.sampler
            self._batch_size, self._drop_last = loader.batch_sampler.batch_size, loader.batch_sampler.drop_last
            if type(sampler) is RandomSampler or type(sampler) is SequentialSampler:
                count = len(sampler.data_source)
                return data if count == len(data) else Subset(data, range(count))
            if isinstance(sampler, list | range):
                return Subset(data, sampler)
            if type(sampler) is SubsetRandomSampler:
                indices: Any = sampler.indices
                indices = indices.cpu() if isinstance(indices, Tensor) else indices
                return Subset(data, indices)
            if type(sampler) is WeightedRandomSampler and sampler.replacement and len(sampler.weights) == len(data):
                self.weights = sampler.weights.cpu()
                return data
        raise ConfigError(
            f"{self._what}: its DataLoader has a {type(sampler).__name__}, but the genesis seed draws the batches",
            remedy="give the data set alone, or a WeightedRandomSampler with replacement and a weight for each sample",
            code="data.unsupported-sampler",
        )


def _scattered(count: int) -> Tensor:
    """Returns `count` deterministic numbers that cover [0, 1) evenly and have no period.

    They are the fractional parts of the multiples of the golden ratio.
    """
    return torch.arange(count, dtype=torch.float64, device="cpu") * (5**0.5 - 1) / 2 % 1


def _spread(count: int, total: int) -> Tensor:
    """Returns `count` ascending indices, one from each of `count` equal parts of range(total)."""
    bounds = torch.arange(count + 1, device="cpu") * total // count
    return bounds[:-1] + (_scattered(count) * bounds.diff()).long()


def _rows_at(tensor: Tensor, numbers: Tensor) -> Tensor:
    """Returns `tensor[numbers]`. Of plain features it copies whole rows, where indexing would copy single numbers."""
    is_plain = type(tensor) is type(numbers) is Tensor and tensor.layout == torch.strided and tensor.is_contiguous()
    return tensor.index_select(0, numbers) if is_plain and tensor.dtype == torch.float32 else tensor[numbers]


def _tensors(given: object) -> Batch | None:
    """Returns the data as CPU tensors if each sample is simply a row of them, and None for any other data set."""
    if isinstance(given, TensorDataset):
        readers = ("__getitem__", "__getitems__", "__len__")
        if any(getattr(type(given), name, None) is not getattr(TensorDataset, name, None) for name in readers):
            return None
        given = given.tensors
    parts: list[Any] = []
    if isinstance(given, Mapping):
        parts = list(given.values())
    elif isinstance(given, tuple) or (isinstance(given, list) and len(given) == 2):
        parts = list(given)
    alike = all(isinstance(part, Tensor) for part in parts) and len({part.shape[:1] for part in parts}) == 1
    return moved(given, "cpu") if alike else None
