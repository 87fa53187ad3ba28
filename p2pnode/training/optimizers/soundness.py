"""Finds NaN and infinity in an optimizer's state and in buffers, which no later gradient removes."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from p2pnode.training.host_copies import each_on_host
from p2pnode.training.parameters.sharded import local


def unsound_parameters(optimizer: Optimizer, *, scalars_are_finite: bool = True) -> list[Tensor]:
    """Returns the parameters whose state is not finite, in this process's part of it. It waits once for a GPU.

    Args:
        scalars_are_finite: False lets a single number in the state of a larger parameter be infinite, like a limit.
    """
    states = [(one, state) for one, state in optimizer.state.items() if isinstance(one, Tensor)]
    entries = [(parameter, entry) for parameter, state in states for entry in _floats_in(state)]
    sizes = _largest(entry for _, entry in entries)
    found = (
        parameter
        for (parameter, entry), size in zip(entries, sizes, strict=True)
        if math.isnan(size) or (math.isinf(size) and (scalars_are_finite or entry.dim() >= min(1, parameter.dim())))
    )
    return list(dict.fromkeys(found))


def constructed_state(optimizer: Optimizer) -> dict[Tensor, dict[str, Any]]:
    """Returns each parameter's state with one number in place of each tensor, if that is all that the tensors hold.

    Only a constructor leaves such a state. The result is empty for any other.
    """
    states = {one: state for one, state in optimizer.state.items() if isinstance(one, Tensor) and state}
    entries = [entry for state in states.values() for entry in state.values()]
    if not all(isinstance(each, int | float) or _is_uniform(each) for each in entries):
        return {}
    return {
        parameter: {name: one.flatten()[0].item() if isinstance(one, Tensor) else one for name, one in state.items()}
        for parameter, state in states.items()
    }


def _is_uniform(entry: object) -> bool:
    is_plain = type(entry) is Tensor and entry.layout == torch.strided and not entry.is_complex() and entry.numel()
    return bool(is_plain and isinstance(entry, Tensor) and entry.min() == entry.max())


def is_damaged(buffer: Tensor) -> bool:
    """Returns whether a buffer has NaN or +∞. It may have −∞ by design, as a mask does that its first pass fills."""
    return bool(buffer.numel()) and not float(buffer.detach().max()) < math.inf


def _largest(tensors: Iterable[Tensor]) -> list[float]:
    """Returns a number for each tensor that is finite if all its elements are, and NaN if one of them is."""
    # Unlike a sum, the extremes cannot overflow.
    extremes = [torch.aminmax(each.detach()) for each in tensors]
    places = defaultdict[tuple[torch.device, torch.dtype], list[int]](list)
    for index, (low, _) in enumerate(extremes):
        places[low.device, low.dtype].append(index)
    stacks = (torch.stack([one for index in each for one in extremes[index]]).view(-1, 2) for each in places.values())
    found = [0.0] * len(extremes)
    for indices, pairs in zip(places.values(), each_on_host(stacks, copied=False), strict=True):
        for index, (low, high) in zip(indices, pairs.tolist(), strict=True):
            found[index] = high if math.isinf(high) else low
    return found


def _floats_in(state: object) -> Iterator[Tensor]:
    """Yields the dense floating-point tensors of a state, also from inside sparse, quantized and sharded ones."""
    if isinstance(state, Tensor):
        if hasattr(state := local(state), "__tensor_flatten__"):
            yield from _floats_in([getattr(state, name) for name in state.__tensor_flatten__()[0]])
        elif state.is_sparse:
            yield from _floats_in(state.coalesce().values())
        elif state.is_floating_point() and state.element_size() > 1 and state.layout == torch.strided and state.numel():
            yield state
    elif isinstance(state, float):
        yield torch.tensor(state, dtype=torch.float64, device="cpu")
    elif isinstance(state, Mapping):
        yield from _floats_in(list(state.values()))
    elif isinstance(state, Sequence) and not isinstance(state, str | bytes):
        for each in state:
            yield from _floats_in(each)
