"""Converts a task's module to ONNX by torch's exporter, with the network's common scaling in front of it."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.export.onnx_file import ANY_SIZE, BY_HAND, Converted, agree
from p2pnode.export.tracing.probes import Example, example, probes
from p2pnode.export.tracing.sizes import BATCH, Axis, Inputs, varying_axes
from p2pnode.export.tracing.trace import Trace
from p2pnode.extensions.user_code import place_of
from p2pnode.sitedata.statistics import SCALED_MAX, Scaler
from p2pnode.training.datasets.batches import Batch, call
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.parameters.methods import invoke, set_mode

_BYTES_MAX = 2**31 - 2**26
"""Of the weights. A protobuf message holds 2 GiB, and the graph needs some of them."""

_BATCH_SIZES = (3, 7)
"""The rows of the first two batches of test samples. The exporter traces the first one."""

_SINGLES = 16
"""So many single samples from all over the test data follow. Their shapes show which further axes vary."""

_TOLERANCE = 1e-4
"""Both sides compute in float32, but sum in different orders."""

_USAGE = "Feed a batch of any size, prepared as the task's data set gives it. The outputs are those of the module."
_SCALED_USAGE = (
    "Feed a batch of any size with the raw features, and NaN for an empty cell: the graph applies the common scaling. "
    "The outputs are those of the module."
)


class _Flat(nn.Module):
    """The module with its inputs as positional tensors and its outputs by name, which is the form of an ONNX graph.

    Args:
        keywords: the names by which the module takes its inputs; empty if it takes them by position.
    """

    def __init__(self, module: nn.Module, keywords: Sequence[str], scaler: Scaler) -> None:
        super().__init__()
        self.module, self._keywords, self._scaler = module, keywords, scaler

    def forward(self, *inputs: Tensor) -> dict[str, Tensor]:
        if self._scaler.centre:
            inputs = (self._scaler(inputs[0]),)
        given = dict(zip(self._keywords, inputs, strict=True)) if self._keywords else inputs
        outputs = _by_name(call(self.module, given), "output")
        return {
            f"output_{name}" if name in self._keywords else name: value
            for name, value in outputs.items()
            if isinstance(value, Tensor)
        }


def convert_module(module: nn.Module, samples: Samples, scaler: Scaler) -> Converted:
    """Converts a module, which it moves to the CPU and sets to evaluation. Half precision becomes float32.

    The batch axis is dynamic, and so is each axis whose size differs between the test samples that are read. The
    result's examples have these samples, and the `probes` of each such axis.

    Args:
        samples: as the module takes them, so after scaling.
        scaler: has no columns if the network has no common statistics.

    Raises:
        ConfigError: if the module is too large, takes anything but tensors, gives no repeatable answers, or the
            exporter fails.
    """
    invoke(module, "cpu")
    set_mode(module, training=False)
    if any(_is_half(parameter) for parameter in nn.Module.parameters(module)):
        invoke(module, "float")
    if (
        size := sum(tensor.nbytes for tensor in (*nn.Module.parameters(module), *nn.Module.buffers(module)))
    ) > _BYTES_MAX:
        raise ConfigError(
            f"--format onnx: the model has {size / 2**30:.1f} GiB, too much for one file",
            remedy=f"{BY_HAND}",
            code="export.onnx-too-large",
        )
    numbers = torch.arange(sum(_BATCH_SIZES), device="cpu") % len(samples)
    spread = torch.arange(0, len(samples), max(1, len(samples) // _SINGLES), device="cpu")[:_SINGLES]
    parts = [*torch.split(numbers, list(_BATCH_SIZES)), *torch.split(spread, 1)]
    taken = [samples.take(part)[0] for part in parts]
    batches = [_inputs(features, scaler) for features in taken]
    flat = _Flat(module, list(batches[0]) if isinstance(taken[0], Mapping) else (), scaler)
    set_mode(flat, training=False)
    with _without_fast_path():
        examples = _test_examples(flat, batches)
        axes = varying_axes(batches, [len(part) for part in parts])
        traced = partial(_traced, flat, axes, list(examples[0][1]))
        trace, singles = traced(batches[0]), batches[len(_BATCH_SIZES) :]
        # A single sample has no padding, so it is valid at any length.
        starts = {axis: batches[1] if axis.name == BATCH else max(singles, key=axis.size) for axis in axes}
        examples += probes(flat, trace, starts, traced)
    return Converted(trace.model, examples, _TOLERANCE, {"usage": _SCALED_USAGE if scaler.centre else _USAGE})


@contextmanager
def _without_fast_path() -> Iterator[None]:
    """Makes torch's transformers compute as in training and in the graph. Their fast path gives zeros for padding."""
    enabled = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        yield
    finally:
        torch.backends.mha.set_fastpath_enabled(enabled)


def _test_examples(flat: _Flat, batches: Sequence[Inputs]) -> list[Example]:
    """Returns each batch with the module's outputs.

    Raises:
        ConfigError: if the module fails, returns no tensor, or answers the first batch differently the second time.
    """
    try:
        *examples, (_, again) = (example(flat, batch) for batch in (*batches, batches[0]))
    except Exception as error:  # whatever the user's code raises
        raise ConfigError(
            f"--format onnx: the model fails on a batch of its test samples ({_cause(error)})",
            remedy="let it take a batch of any size on the CPU, after eval() and without labels",
            code="export.onnx-model-fails",
        ) from error
    if not again:
        raise ConfigError(
            "--format onnx: the model returns no tensor, but a graph returns only tensors",
            remedy="let it return a tensor, or a tuple or dict of tensors",
            code="export.onnx-not-a-tensor",
        )
    if not all(agree(again[name], first, _TOLERANCE) for name, first in examples[0][1].items()):
        raise ConfigError(
            "--format onnx: the model gives two different answers to one batch, so no graph can answer as it does",
            remedy="let it draw no random numbers and keep no state between calls after eval()",
            code="export.onnx-not-repeatable",
        )
    return examples


def _traced(flat: _Flat, axes: Sequence[Axis], outputs: Sequence[str], inputs: Inputs) -> Trace:
    try:
        return Trace.of(flat, inputs, axes, outputs)
    except Exception as error:  # whatever the user's code or the exporter raises
        raise ConfigError(
            f"--format onnx: torch cannot convert this model ({_cause(error)})",
            remedy=f"{ANY_SIZE}, and branch on no value; or {BY_HAND}",
            code="export.onnx-conversion-failed",
        ) from error


def _cause(error: BaseException) -> str:
    """Returns the first error of a chain in one line. It omits the error's notes, which advise on training."""
    while error.__cause__ is not None:
        error = error.__cause__
    text = " ".join(" ".join(str(error).strip().splitlines()[:2]).split())
    return f"{type(error).__name__}: {text[:300]}{place_of(error)}"


def _is_half(tensor: Tensor) -> bool:
    return tensor.dtype in (torch.float16, torch.bfloat16)


def _by_name(parts: Batch, stem: str) -> dict[str, Any]:
    if isinstance(parts, Mapping):
        return {str(name): part for name, part in parts.items()}
    if isinstance(parts, tuple | list):
        return {f"{stem}_{index}": part for index, part in enumerate(parts)}
    return {stem: parts}


def _inputs(features: Batch, scaler: Scaler) -> dict[str, Tensor]:
    """The graph's inputs for these features. It takes no labels, from which a model would compute only its loss."""
    named = {name: part for name, part in _by_name(features, "input").items() if name != "labels"}
    for name, part in named.items():
        if not isinstance(part, Tensor) or not part.dim():
            raise ConfigError(
                f"--format onnx: the model's {name} is a {type(part).__name__}, but a graph takes only tensors with a "
                "row for each sample",
                remedy=f"{BY_HAND}",
                code="export.onnx-not-a-tensor",
            )
    named = {name: part.float() if _is_half(part) else part for name, part in named.items()}
    return {name: _raw(part, scaler) for name, part in named.items()} if scaler.centre else named


def _raw(scaled: Tensor, scaler: Scaler) -> Tensor:
    """The features before scaling. The second row gets an empty cell and the third an extreme one, for the check."""
    scaled = scaled.clone()
    scaled[1:2, 0], scaled[2:3, 0] = torch.nan, 2 * SCALED_MAX
    return scaled * scaled.new_tensor(scaler.scale) + scaled.new_tensor(scaler.centre)
