"""Records the tensor operations of a function once, and replays them without Python, autograd or vmap."""

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

_aten = torch.ops.aten
_RESHAPES = (_aten.view.default, _aten._unsafe_view.default, _aten.expand.default, _aten.detach.default)
"""vmap and autograd surround each product with these operations, also where they change nothing."""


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


class _Tape(TorchDispatchMode):
    """Records the operations below autograd and vmap. `make_fx` would load torch's compiler for that, with 80 MB."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._calls: list[tuple[Any, Any, Any]] = []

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
        is_idle = func in _RESHAPES and result.shape == args[0].shape
        self._calls.append((None if is_idle else func, (args, kwargs), result))
        return result

    def replay(self, example: Sequence[Tensor], output: object, inputs: Sequence[Tensor]) -> object:
        """Returns what the recorded `output` becomes if these inputs take the place of the example."""
        values = dict(zip(map(id, example), inputs, strict=True))

        def present(recorded: Tensor) -> Tensor:
            return values.get(id(recorded), recorded)

        for func, arguments, recorded in self._calls:
            args, kwargs = tree_map_only(Tensor, present, arguments)
            result = args[0] if func is None else func(*args, **kwargs)
            values.update(zip(map(id, tree_leaves(recorded)), tree_leaves(result), strict=True))
        return tree_map_only(Tensor, present, output)


def traced[Output](function: Callable[..., Output], *example: Tensor) -> Callable[..., Output]:
    """Records a function's operations, and returns one that replays them on tensors with the example's layout.

    For a few thousand weights, `stacked_gradients` spends nine tenths of its time in Python and in the dispatch of its
    transforms. The replay is as fast as gradients that are written by hand, and needs no compiler.
    """
    with _Tape() as tape:
        output = function(*example)
    with torch.no_grad(), warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        replay: Callable[..., Output] = torch.jit.trace(
            lambda *inputs: tape.replay(example, output, inputs), example, check_trace=False
        )
    return replay
