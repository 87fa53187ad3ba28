"""Records the tensor operations of a function once, and replays them without modules, autograd or vmap."""

from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

_aten = torch.ops.aten
_RESHAPES = (_aten.view.default, _aten._unsafe_view.default, _aten.expand.default, _aten.detach.default)
"""vmap and autograd surround each product with these operations, also where they change nothing."""

_BINDINGS: dict[object, Callable[..., object]] = {
    _aten.view.default: Tensor.view,
    _aten._unsafe_view.default: Tensor.view,
    _aten.expand.default: Tensor.expand,
    _aten.split_with_sizes.default: torch.split_with_sizes,
    _aten.t.default: torch.t,
    _aten.transpose.int: torch.transpose,
    _aten.permute.default: torch.permute,
    _aten.unsqueeze.default: torch.unsqueeze,
    _aten.flatten.using_ints: torch.flatten,
    _aten.select.int: torch.select,
    _aten.cat.default: torch.cat,
    _aten.add.Tensor: torch.add,
    _aten.sum.dim_IntList: torch.sum,
    _aten.mm.default: torch.mm,
    _aten.bmm.default: torch.bmm,
    _aten.addmm.default: torch.addmm,
    _aten.relu.default: torch.relu,
    _aten.scatter_add.default: torch.scatter_add,
}
"""The public functions of the commonest operations. They read their arguments in half the time of `torch.ops`."""


def _embedding_gradient(output: Tensor, indices: Tensor, rows: int, padding: int, by_frequency: bool) -> Tensor:
    """Adds all rows in one pass. Torch's own kernel calls another one for each row."""
    if padding >= 0 or by_frequency:
        return NotImplemented  # type: ignore[no-any-return]
    width = output.shape[-1]
    places = torch.arange(rows * width, device=output.device).view(rows, width).index_select(0, indices.flatten())
    return output.new_zeros(rows * width).scatter_add(0, places.flatten(), output.flatten()).view(rows, width)


_REPLACED: dict[object, Callable[..., Tensor]] = {
    _aten.lift_fresh.default: torch.clone,  # Each replay needs its own copy of a `torch.tensor(…)`.
    _aten.embedding_dense_backward.default: _embedding_gradient,
    # The backward pass then needs no value of the loss.
    _aten.ones_like.default: lambda like, dtype=None, **_: torch.ones(
        like.shape, dtype=dtype or like.dtype, device=like.device
    ),
}


class _Call(NamedTuple):
    """One recorded operation."""

    func: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    result: Any

    def operands(self) -> list[Tensor]:
        return _tensors((self.args, self.kwargs))

    def written(self) -> Iterator[Tensor]:
        for place, declared in enumerate(self.func._schema.arguments):
            if declared.is_write:
                yield from _tensors(self.args[place] if place < len(self.args) else self.kwargs.get(declared.name))

    def has_effects(self) -> bool:
        return self.func._schema.is_mutable or torch.Tag.nondeterministic_seeded in self.func.tags

    def is_idle(self, written: Container[int]) -> bool:
        """Returns whether the first argument can stand for the result, given the memory that may be written."""
        if self.func is _aten.mul.Scalar and self.args[1] == 1:  # vmap multiplies each linear layer's product so
            factor, product = self.args[0], self.result
            is_alike = (factor.dtype, factor.stride()) == (product.dtype, product.stride())
            return is_alike and _memory(factor) not in written and _memory(product) not in written
        return self.func in _RESHAPES and self.result.shape == self.args[0].shape


class _Tape(TorchDispatchMode):
    """Records the operations below autograd and vmap. `make_fx` would load torch's compiler for that, with 80 MB."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.calls: list[_Call] = []

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> object:  # noqa: ANN401
        if torch.Tag.data_dependent_output in func.tags:
            raise RuntimeError(f"{func} hands a tensor's value to Python, which a replay cannot follow")
        kwargs = kwargs or {}
        with self:
            if func in _REPLACED and (result := _REPLACED[func](*args, **kwargs)) is not NotImplemented:
                return result
        result = func(*args, **kwargs)
        self.calls.append(_Call(func, args, kwargs, result))
        return result


def _tensors(tree: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]


def _memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def _needed(calls: Sequence[_Call], output: object) -> list[_Call]:
    """Leaves out the calls on which the output does not depend, such as those for the value of a loss."""
    wanted, kept = set(map(id, _tensors(output))), []
    for call in reversed(calls):
        if call.has_effects() or not wanted.isdisjoint(map(id, _tensors(call.result))):
            wanted.update(map(id, call.operands()))
            kept.append(call)
    return kept[::-1]


def _varying(calls: Sequence[_Call], example: Sequence[Tensor], written: Container[int]) -> Iterator[_Call]:
    """Leaves out the calls whose recorded results serve every replay: no input enters them, and nothing writes them."""
    varying = set(map(id, example))
    for call in calls:
        tensors = call.operands() + _tensors(call.result)
        if call.has_effects() or any(id(tensor) in varying or _memory(tensor) in written for tensor in tensors):
            varying.update(map(id, _tensors(call.result)))
            yield call


def _compiled(
    calls: Sequence[_Call], example: Sequence[Tensor], output: object, written: Container[int]
) -> Callable[..., Any]:
    """Returns a Python function with one statement for each call. A loop over the calls would take much longer."""
    variables: dict[int, str] = {}
    constants: dict[str, Any] = {}

    def operand(value: object) -> str:
        if id(value) in variables:
            return variables[id(value)]
        if isinstance(value, list | tuple) and not variables.keys().isdisjoint(map(id, _tensors(value))):
            return f"({''.join(f'{operand(part)}, ' for part in value)})"
        constants[name := f"constant_{len(constants)}"] = value
        return name

    def target(value: object) -> str:
        if isinstance(value, list | tuple):
            return f"({''.join(f'{target(part)}, ' for part in value)})"
        return variables.setdefault(id(value), f"tensor_{len(variables)}") if isinstance(value, Tensor) else "_"

    lines = [f"{target(example)} = inputs"]
    for call in calls:
        func, args, kwargs, result = call
        if call.is_idle(written):
            value = operand(args[0])
        else:
            arguments = [*map(operand, args), *(f"{name}={operand(given)}" for name, given in kwargs.items())]
            value = f"{operand(_BINDINGS.get(func, func.op))}({', '.join(arguments)})"
        lines.append(f"{target(result)} = {value}")
    exec("\n    ".join(["def replay(*inputs):", *lines, f"return {operand(output)}"]), constants)
    return constants["replay"]  # type: ignore[no-any-return]


def traced[Output: Tensor | tuple[Tensor, ...]](
    function: Callable[..., Output], *example: Tensor
) -> Callable[..., Output]:
    """Records a function's operations, and returns one that replays them on tensors with the example's layout.

    For a few thousand weights, `stacked_gradients` spends nine tenths of its time in Python and in the dispatch of its
    transforms. The replay is as fast as gradients that are written by hand, and needs no compiler. Other tensors that
    the function only reads count as constants.
    """
    with _Tape() as tape:
        output = function(*example)
    calls = _needed(tape.calls, output)
    written = {_memory(tensor) for call in calls for tensor in call.written()}
    written.update(map(_memory, _tensors(output)))  # The caller may write these.
    return _compiled(list(_varying(calls, example, written)), example, output, written)
