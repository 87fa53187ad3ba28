"""Finds faults in a user's own samples that would spoil training without an error."""

import math
import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from p2pnode.config.data_schema import DataSchema
from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch, call, is_finite, map_tensors, moved, tensors_in
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.parameters.methods import set_mode
from p2pnode.training.parameters.normalisation import kept_modes
from p2pnode.training.tasks.task import Task

_READING_S = 1.0
"""Time for checking samples that are read on demand. Tensors are checked whole."""

_SAMPLES_AT_ONCE = 32

_GAPS = (torch.isnan, torch.isposinf, torch.isneginf)


def require_finite(what: str, samples: Samples, columns: Sequence[str], task: Task, *, private: bool = False) -> None:
    """Refuse NaN and infinity, unless model and loss cope with the first batch that has that kind of gap.

    Raises:
        ConfigError: with the first row and column of that batch that they do not cope with.
    """
    if samples.workers:  # only its own processes may open such a data set
        return
    if samples.tensors is not None and all(map(is_finite, tensors_in(samples.tensors))):
        return
    end = time.monotonic() + (_READING_S if samples.tensors is None else math.inf)
    tried: set[tuple[int, int, int]] = set()
    for begin in range(0, len(samples), _SAMPLES_AT_ONCE):
        rows = torch.arange(begin, min(begin + _SAMPLES_AT_ONCE, len(samples)), device="cpu")
        batch = samples.take(rows)
        new = set(_kinds_of_gaps(batch)) - tried
        tried |= new
        if new and not _copes(task, *batch):
            part, tensor = _first_harmful(task, batch)
            remedy = "correct or drop such rows"
            if part == "features" and not private:
                remedy += ", or create the network with --recipe consensus --standardize, which fills empty cells"
            place = first_not_finite(tensor, rows, columns if part == "features" else ())
            raise ConfigError(f"{what}: its {part} have {place}", remedy=remedy, code="data.invalid-values")
        if time.monotonic() > end:
            return


def _kinds_of_gaps(batch: Batch) -> Iterator[tuple[int, int, int]]:
    """A kind is a tensor's place in the batch, one of `_GAPS`, and in a matrix the column."""
    for place, tensor in enumerate(tensors_in(batch)):
        if not is_finite(tensor):
            matrix = tensor if tensor.ndim == 2 else tensor.reshape(-1, 1)
            found = torch.stack([is_gap(matrix).any(0) for is_gap in _GAPS])
            yield from ((place, gap, column) for gap, column in found.nonzero().tolist())


def _first_harmful(task: Task, batch: tuple[Batch, Batch]) -> tuple[str, Tensor]:
    """The part and the tensor with the first gap that spoils the loss. The tensor has 0 for the gaps before it."""
    gaps: dict[int, tuple[str, Tensor, Tensor]] = {}
    count = 0
    for part, inner in zip(("features", "labels"), batch, strict=True):
        for tensor in tensors_in(inner):
            if id(tensor) not in gaps and not is_finite(tensor):
                at = ~tensor.isfinite()
                numbers = (count + at.flatten().cumsum(0).view(at.shape)) * at  # from 1, and 0 where there is no gap
                gaps[id(tensor)], count = (part, tensor, numbers), int(numbers.max())

    def spoils(last: int) -> bool:
        filled = {key: tensor.masked_fill(numbers > last, 0) for key, (_, tensor, numbers) in gaps.items()}
        return not _copes(task, *map_tensors(lambda parts: filled.get(id(parts[0]), parts[0]), batch))

    first = bisect_left(range(count), True, lo=1, key=spoils)
    return next(
        (part, one.where(numbers >= first, 0)) for part, one, numbers in gaps.values() if numbers.max() >= first
    )


def first_not_finite(tensor: Tensor, rows: Tensor, columns: Sequence[str]) -> str:
    index = (~tensor.isfinite()).nonzero()[0].tolist()
    value = "NaN" if tensor[tuple(index)].isnan() else "infinity"
    if tensor.shape[:1] != rows.shape:
        return f"{value} in one of the rows {int(rows[0])} to {int(rows[-1])} (from 0)"
    column = repr(columns[index[1]]) if columns and len(index) == 2 else ", ".join(map(str, index[1:]))
    return f"{value} in row {int(rows[index[0]])}{column and f', column {column}'} (from 0)"


@torch.no_grad()
def _copes(task: Task, features: Batch, labels: Batch) -> bool:
    module = task.model(seed=0)
    device = next(nn.Module.parameters(module)).device
    try:
        with kept_modes(module), task.defaults_on(device):
            outputs = call(set_mode(module, training=False), moved(features, device))
            return is_finite(task.loss(outputs, moved(labels, device)))
    except RuntimeError:  # torch's losses of probabilities reject NaN
        return False


def require_form(what: str, features: Batch, schema: DataSchema) -> None:
    """Check a batch's shape and dtype.

    Raises:
        ConfigError: if they are not the schema's.
    """
    shape = (len(schema.columns),) if schema.columns and schema.shape is None else schema.shape
    own = (tuple(features.shape[1:]), dtype_name(features)) if isinstance(features, Tensor) else ("none", "none")
    for name, found, expected in zip(("shape", "dtype"), own, (shape, schema.dtype), strict=True):
        if expected not in (None, found):
            raise ConfigError(
                f"{what}: the features of a sample have {name} {found}, but the genesis says {expected}",
                remedy="prepare them as the other sites do",
                code="data.features-mismatch",
            )


def dtype_name(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def require_common_scaling(parts: Sequence[Tensor], *, private: bool = False) -> None:
    """Refuse features, (rows, columns), that were scaled by their own statistics, before or after the test split.

    Raises:
        ConfigError: if most columns that are no indicators show it.
    """
    for used in (parts[:1], parts)[: len(parts)]:
        looked_at = range(0, used[0].shape[1], 1 + used[0].shape[1] // 64)
        columns = (torch.cat([part[:, i] for part in used]).double() for i in looked_at)
        signs = [_own_scaling(column) for column in columns if len(set(column[:1000].tolist())) > 10]
        for sign in set(filter(None, signs)):
            if signs.count(sign) > max(1, len(signs) / 2):
                remedy = "give the raw features, and create the network with --recipe consensus --standardize"
                if private:
                    remedy = "scale them by public constants, the same at all sites"
                raise ConfigError(
                    f"data: its columns have exactly {sign}, so this site scaled them by its own statistics, and the "
                    "same number means something else at each site",
                    remedy=f"{remedy}; or, if you mean it, set own_scaling = true in node.toml",
                    code="data.scaled-by-site",
                )


def _own_scaling(column: Tensor) -> str | None:
    if abs(column.mean()) < 1e-5 and abs(column.std() - 1) < 1e-3 + 1 / len(column):
        return "mean 0 and deviation 1"
    if abs(column.min()) < 1e-7 and abs(column.max() - 1) < 1e-6 and ((column < 1e-7) | (column > 1 - 1e-6)).sum() < 5:
        return "minimum 0 and maximum 1"
    return None
