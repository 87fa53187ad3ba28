"""Runs torch's exporter, and reads the assumptions on sizes under which its trace holds.

Wherever the module's code depends on a size, as `x.split(32)` does, torch follows the example and records a condition.
An ONNX graph checks none of these conditions. So it answers inputs that violate one, and may be wrong there.
"""

import logging
import warnings
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from functools import partial
from io import StringIO
from itertools import pairwise
from typing import Any, Self

import onnx
import torch
from torch import nn

from p2pnode.export.tracing.recurrent import as_onnx_operators
from p2pnode.export.tracing.sizes import Axis, Inputs

_SIZES_MAX = 2**31
"""No search goes beyond this size. Torch's kernels have conditions on indices of 32 bits that change no answer."""

_SEARCHED = (*range(2, 130), *(2**power + odd for power in range(8, 31) for odd in (0, 1)))
"""The sizes at which each condition is evaluated, besides the numbers that it names. A bisection fills the gaps."""


@dataclass(frozen=True)
class _Condition:
    """A condition on one size. Both fields are expressions of SymPy."""

    expression: Any
    symbol: Any

    @property
    def numbers(self) -> set[int]:
        return {abs(int(atom)) for atom in self.expression.atoms() if atom.is_Integer}

    def holds(self, size: int) -> bool:
        try:
            return bool(self.expression.subs(self.symbol, size) if self.expression.free_symbols else self.expression)
        except ArithmeticError, TypeError:  # Such a condition proves nothing for this size.
            return False


@dataclass(frozen=True)
class Trace:
    """A Trace holds an ONNX model, and the conditions on the sizes of its inputs.

    Args:
        sizes: torch's symbolic size of each axis. These and the conditions are expressions of SymPy.
    """

    model: onnx.ModelProto
    sizes: Mapping[Axis, Any]
    conditions: Sequence[Any]

    @classmethod
    def of(cls, module: nn.Module, inputs: Inputs, axes: Sequence[Axis], outputs: Sequence[str]) -> Self:
        """Converts a module that takes these inputs by position. It passes on any error of torch or of the module."""
        for axis in axes:  # The exporter would take a size of 1 for a constant.
            inputs = axis.resized(inputs, max(2, axis.size(inputs)))
        with _quiet(), as_onnx_operators(module):
            program = _converted(module, inputs, axes, outputs)
        captured = program.exported_program
        given = captured.graph_signature.user_inputs
        values = dict(
            zip(inputs, (node.meta["val"] for node in captured.graph.nodes if node.name in given), strict=True)
        )
        traced: dict[Axis, object] = {axis: axis.size(values) for axis in axes}
        sizes = {axis: size.node for axis, size in traced.items() if isinstance(size, torch.SymInt)}
        model: onnx.ModelProto = program.model_proto
        _name_axes(model.graph, list(inputs), axes)
        _drop_notes(model.graph)
        # The exporter states a version for its notes that older runtimes refuse, although they have the opset.
        model.ir_version = onnx.helper.find_min_ir_version_for(model.opset_import, ignore_unknown=True)
        conditions = {condition for size in sizes.values() for condition in _conditions(size)}
        return cls(model, {axis: size.expr for axis, size in sizes.items()}, sorted(conditions, key=str))

    def doubtful_sizes(self, axis: Axis, inputs: Inputs, known: Sequence[Self]) -> list[int]:
        """Returns, for each condition, the least size of this axis that violates it and fits no trace in `known`.

        The other axes keep their sizes in `inputs`.
        """
        alternatives = [trace._along(axis, inputs) for trace in known]
        named = {size for each in alternatives for condition in each for size in condition.numbers}
        sizes = sorted({1, *_SEARCHED, *(size for size in named if 1 < size < _SIZES_MAX)})

        def is_doubtful(condition: _Condition, size: int) -> bool:
            return not (condition.holds(size) or any(all(one.holds(size) for one in each) for each in alternatives))

        found = {_least(partial(is_doubtful, condition), sizes) for condition in self._along(axis, inputs)}
        return sorted(size for size in found if size is not None)

    def _along(self, axis: Axis, inputs: Inputs) -> list[_Condition]:
        """Returns the conditions that depend on no size but this axis', once the other axes have those of `inputs`."""
        symbol = self.sizes.get(axis)
        others = {size: max(2, other.size(inputs)) for other, size in self.sizes.items() if size != symbol}
        conditions = (condition.subs(others) for condition in self.conditions)
        return [_Condition(each, symbol) for each in conditions if each.free_symbols <= {symbol}]


def has_answer(module: nn.Module, inputs: Inputs) -> bool:
    """Returns whether the module accepts the shapes of these inputs. It computes no values, so it needs no memory."""
    try:
        with _quiet(), as_onnx_operators(module):
            torch.export.export(module, tuple(inputs.values()), strict=False)
    except Exception:  # whatever the user's code raises
        return False
    return True


def _converted(module: nn.Module, inputs: Inputs, axes: Sequence[Axis], outputs: Sequence[str]) -> Any:  # noqa: ANN401
    places = [place for axis in axes for place in axis.places]
    dynamic = tuple({at: torch.export.Dim.DYNAMIC for of, at in places if of == name} for name in inputs)
    arguments = tuple(inputs.values())
    options = {"input_names": list(inputs), "output_names": list(outputs), "dynamo": True, "verbose": False}
    return torch.onnx.export(module, arguments, dynamic_shapes=(dynamic,), **options)


def _conditions(size: Any) -> Iterator[Any]:  # noqa: ANN401
    """Yields all that torch assumed while it traced with this symbolic size. It keeps that in three places."""
    assumed = size.shape_env
    yield from (guard.expr for guard in assumed.guards)
    yield from (check.expr for checks in assumed.deferred_runtime_asserts.values() for check in checks)
    for symbol, bounds in assumed.var_to_range.items():
        if bounds.upper.is_Integer:
            yield symbol <= bounds.upper


def _least(is_wanted: Callable[[int], bool], sizes: Sequence[int]) -> int | None:
    """Finds the first wanted size among `sizes[1:]`, and returns the least wanted one after its predecessor."""
    for below, size in pairwise(sizes):
        if is_wanted(size):
            return bisect_left(range(size), True, below + 1, key=is_wanted)
    return None


def _name_axes(graph: onnx.GraphProto, inputs: Sequence[str], axes: Sequence[Axis]) -> None:
    shapes = {name: value.type.tensor_type.shape for name, value in zip(inputs, graph.input, strict=True)}
    names = {shapes[name].dim[dimension].dim_param: axis.name for axis in axes for name, dimension in axis.places}
    for value in (*graph.input, *graph.output, *graph.value_info):
        for dimension in value.type.tensor_type.shape.dim:
            if dimension.dim_param and dimension.dim_param in names:
                dimension.dim_param = names[dimension.dim_param]


def _drop_notes(graph: onnx.GraphProto) -> None:
    """The exporter notes a stack trace at each node. It has the site's paths and code, which must not leave with it."""
    for part in (graph, *graph.node, *graph.input, *graph.output, *graph.value_info, *graph.initializer):
        part.ClearField("metadata_props")
    for node in graph.node:
        for attribute in node.attribute:
            if attribute.HasField("g"):
                _drop_notes(attribute.g)


@contextmanager
def _quiet() -> Iterator[None]:
    """The exporter warns of its own internals, and prints the partial graph if it fails."""
    disabled = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"), redirect_stderr(StringIO()), redirect_stdout(StringIO()):
            yield
    finally:
        logging.disable(disabled)
