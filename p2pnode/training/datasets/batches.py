"""Splits, moves and inspects batches of samples, in any form that data sets, collate functions and models give them."""

import copy
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from p2pnode.errors import ConfigError

Batch = Any
"""A batch is a tensor, nested tuples, lists or mappings of tensors, or an object with tensors, such as a graph."""


def inputs_and_labels(batch: Batch) -> tuple[Batch, Batch]:
    """Splits a batch into the model's inputs and the labels that the loss compares with the model's outputs.

    In a tuple or list, the last part holds the labels, and the parts before it are the inputs. A batch of any other
    form, or with only one part, serves as both inputs and labels.
    """
    match batch:
        case [both]:
            return both, both
        case [inputs, labels]:
            return inputs, labels
        case [*inputs, labels]:
            return tuple(inputs), labels
    return batch, batch


def call(module: Callable[..., Any], inputs: Batch) -> Any:  # noqa: ANN401  as the model returns them
    """Calls a model on the inputs of a batch, and returns its outputs.

    A mapping is passed as keyword arguments, a tuple or list as positional arguments, and anything else as one
    argument.
    """
    try:
        if isinstance(inputs, Mapping):
            return module(**inputs)
        return module(*inputs) if isinstance(inputs, tuple | list) else module(inputs)
    except TypeError as error:
        given = f"arguments {', '.join(inputs)}" if isinstance(inputs, Mapping) else f"a {type(inputs).__name__}"
        error.add_note(
            f"p2pnode called the model with {given}, as the batch has them. Remedy: if it takes others, let collate_fn "
            "return (inputs, labels)"
        )
        raise


def samples_in(batch: Batch) -> int:
    """Returns the number of samples in a batch, which is the common first dimension of its tensors.

    Raises:
        ConfigError: if the batch does not consist of tensors with one row per sample, so that it cannot be split.
    """
    sizes = {part.shape[:1] if isinstance(part, Tensor) else None for part in _parts(batch)}
    match list(sizes):
        case [torch.Size() as size] if size:
            return size[0]
    raise ConfigError(
        "micro_batches, device: a batch cannot be split, because not all of its parts are tensors with one row per "
        "sample",
        remedy="choose micro_batches = 1 and one device, or let collate_fn make such tensors",
        code="data.batch-not-splittable",
    )


def rows(batch: Batch, numbers: Tensor) -> Batch:
    """Returns the samples of a batch at the consecutive positions `numbers`, as views of its tensors."""
    begin, end = int(numbers[0]), int(numbers[-1]) + 1
    return map_tensors(lambda parts: parts[0][begin:end], batch)


def moved(batch: Batch, device: torch.device | str) -> Batch:
    """Returns a batch of the same form whose tensors are on the given device."""
    return map_tensors(lambda parts: parts[0].to(device), batch)


def tensors_in(batch: Batch) -> Iterator[Tensor]:
    """Yields the dense tensors in a batch's tuples, lists and mappings. It skips sparse and nested tensors."""
    for part in _parts(batch):
        if isinstance(part, Tensor) and part.layout == torch.strided and not part.is_nested:
            yield part


def is_finite(tensor: Tensor) -> bool:
    """Returns whether a tensor is free of NaN and infinity, without allocating a temporary tensor of the same size."""
    return not (tensor.is_floating_point() and tensor.numel()) or all(map(math.isfinite, tensor.detach().aminmax()))


def channels_last(images: Tensor) -> Tensor:
    """Returns the same images, of shape (batch, channels, height, width), in torch's channels-last memory layout.

    Layers choose their kernels by the strides, so the strides are set explicitly even for images with a single channel.
    """
    _, channels, height, width = images.shape
    strides = (height * width * channels, 1, width * channels, channels)
    return images.contiguous(memory_format=torch.channels_last).as_strided(images.shape, strides)


def map_tensors(function: Callable[[list[Any]], Any], *alike: Any) -> Any:  # noqa: ANN401
    """Applies a function to the corresponding tensors of one or more batches, and returns one batch of results.

    The batches in `alike` must have the same structure of tuples, lists and mappings. For each place in this structure,
    the function receives a list with the tensor of each batch. Objects with a method `to`, such as graphs, count as
    tensors. Any other value is taken from the first batch.
    """
    first = alike[0]
    if isinstance(first, Mapping):
        made: Any = copy.copy(first)  # The copy keeps the mapping's class and any further attributes.
        for name in first:
            made[name] = map_tensors(function, *(each[name] for each in alike))
        return made
    if hasattr(first, "to"):
        return function(list(alike))
    if isinstance(first, list | tuple):
        parts = [map_tensors(function, *each) for each in zip(*alike, strict=True)]
        return type(first)(*parts) if hasattr(first, "_fields") else type(first)(parts)
    return first


def _parts(batch: Batch) -> Iterator[object]:
    """Yields every leaf of a batch's nested tuples, lists and mappings, whether or not it is a tensor."""
    nested = batch.values() if isinstance(batch, Mapping) else batch if isinstance(batch, list | tuple) else None
    if nested is None:
        yield batch
    else:
        for part in nested:
            yield from _parts(part)
