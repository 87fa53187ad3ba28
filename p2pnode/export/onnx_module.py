"""Converts a task's module to ONNX by torch's exporter, with the network's common scaling in front of it."""

import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr
from io import StringIO
from typing import Any

import onnx
import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.export.onnx_file import BY_HAND, Arrays, Converted
from p2pnode.extensions.user_code import describe_error
from p2pnode.sitedata.statistics import SCALED_MAX, Scaler
from p2pnode.training.datasets.batches import Batch, call
from p2pnode.training.datasets.samples import Samples

_BYTES_MAX = 2**31 - 2**26
"""Of the weights. A protobuf message holds 2 GiB, and the graph needs some of them."""

_BATCH_SIZES = (3, 1, 7)
"""The exporter traces the first batch, and all are checked. It would take a size of 1 for a constant."""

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

    The batch axis is dynamic, and so is each axis whose size differs between the batches that are checked.

    Args:
        samples: as the module takes them, so after scaling.
        scaler: has no columns if the network has no common statistics.

    Raises:
        ConfigError: if the module is too large, takes anything but tensors, or the exporter fails.
    """
    module = module.cpu().eval()
    if any(_is_half(parameter) for parameter in module.parameters()):
        module = module.float()
    if (size := sum(tensor.nbytes for tensor in (*module.parameters(), *module.buffers()))) > _BYTES_MAX:
        raise ConfigError(
            f"--format onnx: the model has {size / 2**30:.1f} GiB, too much for one file",
            remedy=f"{BY_HAND}",
            code="export.onnx-too-large",
        )
    numbers = torch.arange(sum(_BATCH_SIZES), device="cpu") % len(samples)
    taken = [samples.take(part)[0] for part in torch.split(numbers, list(_BATCH_SIZES))]
    batches = [_inputs(features, scaler) for features in taken]
    flat = _Flat(module, list(batches[0]) if isinstance(taken[0], Mapping) else (), scaler).eval()
    try:
        with torch.no_grad():
            examples = [(_arrays(batch), _arrays(flat(*batch.values()))) for batch in batches]
        model = _traced(flat, batches, list(examples[0][1]))
    except Exception as error:  # whatever the user's code or the exporter raises
        cause = describe_error(error.__cause__ or error).splitlines()[0][:300]
        raise ConfigError(
            f"--format onnx: torch cannot convert this model ({cause})",
            remedy=f"{BY_HAND}",
            code="export.onnx-conversion-failed",
        ) from error
    return Converted(model, examples, _TOLERANCE, {"usage": _SCALED_USAGE if scaler.centre else _USAGE})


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


def _arrays(tensors: Mapping[str, Tensor]) -> Arrays:
    """Copies, because a module may change its inputs in place."""
    return {name: tensor.detach().numpy().copy() for name, tensor in tensors.items()}


def _traced(flat: _Flat, batches: Sequence[Mapping[str, Tensor]], outputs: list[str]) -> onnx.ModelProto:
    first = batches[0]
    axes = tuple(
        {
            axis: torch.export.Dim.DYNAMIC
            for axis in range(tensor.dim())
            if any(batch[name].shape[axis] != tensor.shape[axis] for batch in batches)
        }
        for name, tensor in first.items()
    )
    with _quiet():
        # Given the module itself, the exporter of torch 2.8 falls back on a trace that keeps only one side of a branch.
        traced = torch.export.export(flat, tuple(first.values()), dynamic_shapes=(axes,), strict=False)
        program = torch.onnx.export(traced, input_names=list(first), output_names=outputs, dynamo=True, verbose=False)
    model: onnx.ModelProto = program.model_proto
    _name_batch_axis(model.graph)
    _drop_traces(model.graph)
    return model


def _name_batch_axis(graph: onnx.GraphProto) -> None:
    symbols = {value.type.tensor_type.shape.dim[0].dim_param for value in graph.input} - {""}
    for value in (*graph.input, *graph.output, *graph.value_info):
        for axis in value.type.tensor_type.shape.dim:
            if axis.dim_param in symbols:
                axis.dim_param = "batch"


def _drop_traces(graph: onnx.GraphProto) -> None:
    """The exporter notes a stack trace at each node. It has the site's paths and code, which must not leave with it."""
    graph.ClearField("metadata_props")
    for node in graph.node:
        node.ClearField("metadata_props")
        for attribute in node.attribute:
            if attribute.HasField("g"):
                _drop_traces(attribute.g)


@contextmanager
def _quiet() -> Iterator[None]:
    """The exporter warns of its own internals, and prints the partial graph if it fails."""
    disabled = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"), redirect_stderr(StringIO()):
            yield
    finally:
        logging.disable(disabled)
