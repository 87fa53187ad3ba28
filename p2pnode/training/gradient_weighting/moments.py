"""Reads the second moments of torch's optimizers, and of others that name their state alike. It never writes them."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from p2pnode.aggregation.gradient_sizes import Part
from p2pnode.training.parameters.sharded import is_sharded, local

_WHOLE = ("exp_avg_sq", "square_avg", "sum", "variance")
"""Adam and its kin, RMSprop and Adadelta, Adagrad, and Adafactor for a vector keep the moment under these names."""

_FACTORED = (("row_var", "col_var"), ("exp_avg_sq_row", "exp_avg_sq_col"))
"""The Adafactors of torch and of Transformers keep the means of a matrix's rows and columns under these names.

They treat a tensor with more dimensions as a stack of matrices, which its last two dimensions form.
"""


class Sums(NamedTuple):
    """Holds the sums of the second moment over the part of a tensor that this process holds, on the moment's device.

    Args:
        rows: the sum of each row, or one sum of all rows if the tensor states only that.
        columns: the sum of each column, or None if the tensor states none.
    """

    rows: Tensor
    columns: Tensor | None


def state_of(optimizer: Optimizer, parameter: Tensor) -> Mapping[str, Any]:
    """Returns an optimizer's state of a parameter, or an empty one if it keeps none in the way of torch's own."""
    state = optimizer.state.get(parameter)
    return state if isinstance(state, Mapping) else {}


def is_understood(state: Mapping[str, Any], parameter: Tensor) -> bool:
    """Returns whether an optimizer's state of this parameter has a second moment that `sums_of` can read."""
    return _whole(state, parameter) is not None or _factored(state, parameter) is not None


def sums_of(state: Mapping[str, Any], parameter: Tensor, part: Part) -> Sums | None:
    """Returns the sums of a parameter's second moment, or None if its state has none. The host waits for no GPU."""
    whole = _whole(state, parameter)
    means = _factored(state, parameter) if whole is None else None
    if means is not None and parameter.ndim > 2:
        # This is Adafactor's own estimate, which it also builds in each step.
        whole = means[0] / means[0].mean(dim=-2, keepdim=True).clamp(min=torch.finfo(means[0].dtype).tiny) * means[1]
    if whole is not None:
        rows = whole.sum(dim=tuple(range(1, whole.ndim))) if whole.ndim > 1 else whole
        columns = whole.sum(dim=0) if part.has_columns else None
    elif means is not None:
        height, width = parameter.shape
        rows, columns = means[0].flatten() * width, means[1].flatten() * height if part.has_columns else None
    else:
        return None
    return Sums(rows if part.has_rows else rows.sum(), columns)


def _whole(state: Mapping[str, Any], parameter: Tensor) -> Tensor | None:
    """Returns this process's part of a second moment that has one number for each weight, if the state has one."""
    for name in _WHOLE:
        moment = state.get(name)
        if isinstance(moment, Tensor) and moment.shape == parameter.shape and is_plain(held := local(moment)):
            alike = getattr(moment, "placements", None) == getattr(parameter, "placements", None)
            return held if alike else None
    return None


def _factored(state: Mapping[str, Any], parameter: Tensor) -> tuple[Tensor, Tensor] | None:
    """Returns the mean second moments of the rows and of the columns of an unsharded tensor, if the state has them.

    For a tensor of shape (…, h, w), they have the shapes (…, h, 1) and (…, 1, w).
    """
    for names in () if is_sharded(parameter) or parameter.ndim < 2 else _FACTORED:
        rows, columns = (state.get(name) for name in names)
        if isinstance(rows, Tensor) and isinstance(columns, Tensor) and is_plain(rows) and is_plain(columns):
            *stack, height, width = parameter.shape
            fits = rows.numel() * width == columns.numel() * height == parameter.numel()
            return (rows.reshape(*stack, height, 1), columns.reshape(*stack, 1, width)) if fits else None
    return None


def is_plain(tensor: Tensor) -> bool:
    """Returns whether a tensor holds its numbers as they are: it is neither quantized, nor sparse, nor a subclass."""
    return type(tensor) is Tensor and tensor.is_floating_point() and tensor.itemsize > 1 and not tensor.is_sparse
