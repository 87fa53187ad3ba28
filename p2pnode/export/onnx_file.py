"""Checks an ONNX model against the model that it was made from, and writes it."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from numpy.typing import NDArray

from p2pnode.errors import ConfigError
from p2pnode.outputs.export import TensorJson
from p2pnode.system.files import following_umask, replace_file, write_all

# onnxruntime reports its use to Microsoft, unless this is set before it loads. Nothing may leave a site unasked.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
import onnxruntime

type Arrays = Mapping[str, NDArray[Any]]

BY_HAND = "export without --format, load the weights in your own code, and call torch.onnx.export there"

ANY_SIZE = "let the model's code take the same steps for inputs of any size"

_ONLY_FATAL = 4
"""The level of onnxruntime's log. Its errors arrive as exceptions."""


@dataclass(frozen=True)
class Converted:
    """An ONNX model, and what it must compute.

    Args:
        examples: pairs of inputs and of the original model's outputs, both by name.
        tolerance: the largest error of an output, as a share of its largest magnitude or of 1.
        metadata: tells the model's user how to feed it.
    """

    model: onnx.ModelProto
    examples: Sequence[tuple[Arrays, Arrays]]
    tolerance: float
    metadata: Mapping[str, str]


def write_checked(out: Path, converted: Converted, metadata: Mapping[str, str]) -> None:
    """Write the model atomically, with its own metadata and these.

    Raises:
        ConfigError: if onnxruntime cannot run it, or computes other outputs. Then nothing is written.
    """
    model = converted.model
    model.producer_name = "p2pnode"
    model.ClearField("producer_version")  # that of torch
    onnx.helper.set_model_props(model, {**metadata, **converted.metadata})
    content = model.SerializeToString()
    options = onnxruntime.SessionOptions()
    options.log_severity_level = _ONLY_FATAL
    with _running(out, "load the converted model"):
        session = onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])
    names = [output.name for output in session.get_outputs()]
    for inputs, outputs in converted.examples:
        shapes = ", ".join(dict.fromkeys(str(list(array.shape)) for array in inputs.values()))
        with _running(out, f"run the converted model on inputs of shape {shapes}"):
            found = dict(zip(names, session.run(names, dict(inputs)), strict=True))
        for name, expected in outputs.items():
            if not agree(found[name], expected, converted.tolerance):
                raise ConfigError(
                    f"{out}: for inputs of shape {shapes}, the converted model's output {name!r} "
                    f"{_difference(found[name], expected)}, so nothing was written",
                    remedy=f"{ANY_SIZE}; or export without --format",
                    code="export.onnx-outputs-differ",
                )
    with following_umask(out):
        replace_file(out, lambda fd: write_all(fd, content))


@contextmanager
def _running(out: Path, action: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the errors of onnxruntime have no common class
        raise ConfigError(
            f"{out}: onnxruntime cannot {action} ({str(error)[:300]!r})",
            remedy=f"{BY_HAND}",
            code="export.onnx-does-not-run",
        ) from error


def _difference(found: NDArray[Any], expected: NDArray[Any]) -> str:
    if found.shape != expected.shape:
        return f"has the shape {list(found.shape)}, and the model's has {list(expected.shape)}"
    return "has other values than the model's"


def agree(found: NDArray[Any], expected: NDArray[Any], tolerance: float) -> bool:
    """Returns whether two outputs have one shape, and equal values within a tolerance as in `Converted`."""
    if found.shape != expected.shape or expected.dtype.kind != "f":
        return np.array_equal(found, expected)
    magnitude = np.abs(expected[np.isfinite(expected)]).max(initial=1)
    return np.allclose(found, expected, rtol=0, atol=tolerance * magnitude, equal_nan=True)


def signature(values: Sequence[onnx.ValueInfoProto]) -> list[TensorJson]:
    """The name, type and shape of a graph's inputs or outputs. An axis of any size has a name."""
    return [
        {
            "name": value.name,
            "type": onnx.TensorProto.DataType.Name(value.type.tensor_type.elem_type).lower(),
            "shape": [axis.dim_param or axis.dim_value for axis in value.type.tensor_type.shape.dim],
        }
        for value in values
    ]
