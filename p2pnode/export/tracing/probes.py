"""Chooses the inputs, beyond the test samples, on which a graph must answer as its module does.

They have a very small and a large size along each axis, and each size at which a condition of the trace ends. Such a
size may be harmless: the module refuses it, or computes the same there by other steps. So the module is traced there
too, and the conditions of that trace are followed in turn, until the traces cover all sizes.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

import torch
from torch import nn

from p2pnode.errors import ConfigError
from p2pnode.export.onnx_file import ANY_SIZE, Arrays
from p2pnode.export.tracing.sizes import BATCH, Axis, Inputs
from p2pnode.export.tracing.trace import Trace, has_answer
from p2pnode.training.datasets.batches import tensors_in

type Example = tuple[Arrays, Arrays]
"""The inputs of a module, and its outputs."""

_NUMBERS_MAX = 2**25
"""No layer's output has more numbers than this for a probe, if it grows in proportion to the size."""

_LENGTH_MAX = 2**12 + 1
"""The memory of attention grows with the square of the length, which no layer's output shows."""

_LARGE = 101

_PATHS_MAX = 4
"""A module is refused if its code has more further paths for other sizes, as a loop over pieces of the batch has."""


def example(module: nn.Module, inputs: Inputs) -> Example:
    """Calls a module that returns its outputs by name. It gets copies, because it may change its inputs in place."""
    with torch.no_grad():
        outputs = module(*(tensor.clone() for tensor in inputs.values()))
    return _arrays(inputs), _arrays(outputs)


def probes(
    module: nn.Module, trace: Trace, starts: Mapping[Axis, Inputs], traced: Callable[[Inputs], Trace]
) -> Iterator[Example]:
    """Yields examples of many sizes, as far as the module has an answer for them.

    Args:
        starts: for each axis, the inputs that are resized along it.
        traced: traces the module on other inputs, or raises `ConfigError`.

    Raises:
        ConfigError: if the module's code has too many paths, or one for inputs that are too large to try.
    """
    for axis, inputs in starts.items():
        large = min(_affordable(module, axis, inputs), max(_LARGE, 2 * axis.size(inputs) + 1))
        yield from _answered(module, *(axis.resized(inputs, size) for size in (1, 2, large)))
    paths: list[str] = []
    known, waiting = [trace], deque((trace, *start) for start in starts.items())
    while waiting:
        trace, axis, inputs = waiting.popleft()
        for size in trace.doubtful_sizes(axis, inputs, known):
            if size > (most := _affordable(module, axis, inputs)):
                if has_answer(module, axis.blank(inputs, size)):
                    raise _depends_on_size([axis.in_words(size)])
                continue
            if not (found := list(_answered(module, first := axis.resized(inputs, size)))):
                continue
            if len(paths := [*paths, axis.in_words(size)]) > _PATHS_MAX:
                raise _depends_on_size(paths)
            beyond = min(most, 2 * size + 1)
            yield from found
            yield from _answered(module, axis.resized(inputs, beyond), axis.resized(inputs, beyond, at_end=True))
            with suppress(ConfigError):  # Torch refuses a path that holds for this one size, which is checked now.
                known.append(traced(first))
                waiting.extend((known[-1], each, first) for each in starts)


def _answered(module: nn.Module, *batches: Inputs) -> Iterator[Example]:
    for inputs in batches:
        with suppress(Exception):  # The module has no answer at this size, so the graph needs none.
            yield example(module, inputs)


def _arrays(tensors: Inputs) -> Arrays:
    """Copies, because a module may change its outputs in a later call."""
    return {name: tensor.detach().numpy().copy() for name, tensor in tensors.items()}


def _depends_on_size(paths: list[str]) -> ConfigError:
    return ConfigError(
        f"--format onnx: the model's code takes other steps for {', and for '.join(paths[:2])}, but a graph has the "
        "same steps for any size",
        remedy=ANY_SIZE,
        code="export.onnx-depends-on-size",
    )


def _affordable(module: nn.Module, axis: Axis, inputs: Inputs) -> int:
    """Returns the largest size along this axis that the bounds on memory allow."""
    given = axis.size(inputs)
    most = given * _NUMBERS_MAX // _largest_output(module, inputs)
    return max(given, most if axis.name == BATCH else min(most, _LENGTH_MAX))


def _largest_output(module: nn.Module, inputs: Inputs) -> int:
    """Returns how many numbers the largest input, or the largest output of any layer, has."""
    numbers = [1, *(tensor.numel() for tensor in inputs.values())]

    def note(_: nn.Module, __: object, outputs: object) -> None:
        numbers.extend(tensor.numel() for tensor in tensors_in(outputs))

    with nn.modules.module.register_module_forward_hook(note):
        example(module, inputs)
    return max(numbers)
