"""Batches of samples, in whatever form data sets, collate functions and models have them."""

import copy
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor

from p2pnode.errors import ConfigError

Batch: TypeAlias = Any
"""A tensor, a nest of tensors, or an object that holds them, such as a graph."""


def inputs_and_labels(batch: Batch) -> tuple[Batch, Batch]:
    """What the model takes, and what the loss compares with its outputs.

    The last part of a tuple or list holds the labels. Any other batch, and a single part, is both.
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
    """The module's outputs. It takes a mapping as keyword arguments, and a tuple or list as positional ones."""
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
    """The number of samples in a batch that can be split.

    Raises:
        ConfigError: if it is not made of tensors with one row per sample.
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
    """Some consecutive samples, as views."""
    begin, end = int(numbers[0]), int(numbers[-1]) + 1
    return map_tensors(lambda parts: parts[0][begin:end], batch)


def moved(batch: Batch, device: torch.device | str) -> Batch:
    return map_tensors(lambda parts: parts[0].to(device), batch)


def tensors_in(batch: Batch) -> Iterator[Tensor]:
    """The dense ones."""
    for part in _parts(batch):
        if isinstance(part, Tensor) and part.layout == torch.strided and not part.is_nested:
            yield part


def is_finite(tensor: Tensor) -> bool:
    """Needs no memory of the tensor's size."""
    return not (tensor.is_floating_point() and tensor.numel()) or all(map(math.isfinite, tensor.detach().aminmax()))


def channels_last(images: Tensor) -> Tensor:
    """The same images, (batch, channels, height, width), laid out channels last. Layers choose kernels by the strides,
    so these are set for a single channel too."""
    _, channels, height, width = images.shape
    strides = (height * width * channels, 1, width * channels, channels)
    return images.contiguous(memory_format=torch.channels_last).as_strided(images.shape, strides)


def map_tensors(function: Callable[[list[Any]], Any], *alike: Any) -> Any:  # noqa: ANN401
    """Apply a function to the tensors at each place of some batches or outputs: tuples, lists or mappings of them.

    Objects that move between devices as tensors do, such as graphs, count as tensors.
    """
    first = alike[0]
    if isinstance(first, Mapping):
        made: Any = copy.copy(first)  # of its own class, which may have attributes besides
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
    """Whatever lies in the batch's tuples, lists and mappings."""
    nested = batch.values() if isinstance(batch, Mapping) else batch if isinstance(batch, list | tuple) else None
    if nested is None:
        yield batch
    else:
        for part in nested:
            yield from _parts(part)
