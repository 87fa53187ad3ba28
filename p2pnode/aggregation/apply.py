"""Runs a rule: checks the inputs, leaves out rows that are not finite, and applies the rule to the others."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from p2pnode.aggregation.registry import find
from p2pnode.aggregation.rule import Rule
from p2pnode.errors import ConfigError, NonFinite, ShapeMismatch

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor

    from p2pnode.aggregation.rows import Rows

Vector = TypeVar("Vector", "Tensor", "NDArray[Any]")


class AggregationResult(NamedTuple, Generic[Vector]):
    """The aggregate, and which rows contribute to it.

    Args:
        vector: (d,), the aggregate: finite, of the rows' dtype and device, sharing no memory with them.
        kept: rows that contribute to it, ascending. Rules that act on each coordinate keep all finite rows.
        dropped: rows left out because they were not finite, ascending.
    """

    vector: Vector
    kept: tuple[int, ...]
    dropped: tuple[int, ...]


def aggregate_with_info(
    name: str,
    vectors: Vector | Sequence[Vector],
    *,
    f: int,
    own: int | Vector | None = None,
    centre: Vector | None = None,
    seed: int = 0,
) -> AggregationResult[Vector]:
    """Aggregate `vectors` by a rule, and report which rows contributed.

    A row that is not finite is certainly Byzantine. The rule runs on the others, with f lowered by one for each.
    Sums have at least float32 precision.

    Args:
        name: of the rule, as for `find`.
        vectors: (n, d) as one tensor, or n tensors of (d,); floating, never modified. At least n − f must be honest.
            Or numpy arrays, of which the result is one, too.
        f: number of rows that may be Byzantine, ≥ 0.
        own: the member's own row, by index or by value. Rules that do not need it ignore it.
        centre: (d,), the model at the start of the round. Rules that do not need it ignore it.
        seed: determines the random buckets of bucketing.

    Raises:
        ConfigError: unknown rule; f < 0; too few rows or too much work for the rule; own row missing or not among the
            rows; centre missing.
        ShapeMismatch: not (n, d), not floating, or `own` or `centre` of another length, dtype or device.
        NonFinite: more than f rows, the own row or the centre are not finite; or the rows to average are so far apart
            that their mean overflows.
    """
    from numpy import ndarray
    from torch import from_numpy

    def tensors(given: Any) -> Any:  # noqa: ANN401  whatever is no array stays
        if isinstance(given, list | tuple):
            return [tensors(row) for row in given]
        return from_numpy(given.copy()) if isinstance(given, ndarray) else given

    result: AggregationResult[Any] = _of_tensors(find(name), tensors(vectors), f, tensors(own), tensors(centre), seed)
    return result._replace(vector=result.vector.numpy()) if isinstance(vectors[0], ndarray) else result


def _of_tensors(
    rule: Rule, vectors: Rows, f: int, own: int | Tensor | None, centre: Tensor | None, seed: int
) -> AggregationResult[Tensor]:
    vectors = _checked(rule, vectors, f)
    centre = _centre(rule, vectors, centre)
    if rule.detects_non_finite and (result := _if_all_finite(rule, vectors, f, own, centre, seed)):
        return result
    dropped = _not_finite(vectors)
    if len(dropped) > f:
        raise NonFinite(
            f"vectors with NaN or infinity in rows {', '.join(map(str, dropped))} of {len(vectors)}, where f={f}"
        )
    finite = [row for row in range(len(vectors)) if row not in dropped]
    rows = [vectors[row] for row in finite] if dropped else vectors
    vector, kept = _applied(rule, rows, f - len(dropped), _own(rule, vectors, finite, own), centre, seed)
    return AggregationResult(vector, tuple(finite[row] for row in kept), tuple(dropped))


def aggregate(
    name: str,
    vectors: Vector | Sequence[Vector],
    *,
    f: int,
    own: int | Vector | None = None,
    centre: Vector | None = None,
    seed: int = 0,
) -> Vector:
    """The vector of `aggregate_with_info`."""
    return aggregate_with_info(name, vectors, f=f, own=own, centre=centre, seed=seed).vector


def _if_all_finite(
    rule: Rule, vectors: Rows, f: int, own: int | Tensor | None, centre: Tensor | None, seed: int
) -> AggregationResult[Tensor] | None:
    """The result by compiled kernels, which detect rows that are not finite. None if there are any."""
    from p2pnode.aggregation.kernels.dispatch import serves_cpu  # needs torch
    from p2pnode.aggregation.kernels.interface import NonFiniteInput

    if not serves_cpu(vectors):
        return None
    try:
        own = _own(rule, vectors, list(range(len(vectors))), own)
        return AggregationResult(*_applied(rule, vectors, f, own, centre, seed, finite=rule.only_sorts), ())
    except (NonFinite, NonFiniteInput):
        return None


def _applied(
    rule: Rule, vectors: Rows, f: int, own: int | None, centre: Tensor | None, seed: int, *, finite: bool = False
) -> tuple[Tensor, tuple[int, ...]]:
    from p2pnode.aggregation.rules.points import WeightedPoints  # needs torch

    vector, kept = rule.apply(WeightedPoints(vectors), {"f": f, "own": own, "centre": centre, "seed": seed})
    if not finite and _not_finite([vector]):
        raise NonFinite(f"{rule.name}: the rows to be averaged differ by more than {vector.dtype} can hold")
    return vector, kept


def _checked(rule: Rule, vectors: Rows, f: int) -> Tensor | list[Tensor]:
    """The vectors without gradient history, as one tensor unless compiled kernels take them separately.

    Their rows are contiguous, as sums round by the order in memory: equal vectors give the same result in any layout.
    """
    from torch import Tensor

    from p2pnode.aggregation.kernels.dispatch import serves_cpu  # needs torch
    from p2pnode.aggregation.rows import stack_rows

    if f < 0:
        raise ConfigError(f"f, the number of Byzantine vectors, must be at least 0, got f={f}", code="rule.negative-f")
    if isinstance(vectors, Tensor):
        _check_floating(vectors, 2, "(n, d)")
        rule.check(len(vectors), f)
        return vectors.detach().contiguous()
    rule.check(len(vectors), f)
    rows = [row.detach().contiguous() for row in vectors]
    _check_floating(rows[0], 1, "(d,) each")
    for row in rows[1:]:
        _alike("every vector", rows, row)
    return rows if serves_cpu(rows) else stack_rows(rows)


def _check_floating(tensor: Tensor, dimensions: int, shape: str) -> None:
    if tensor.dim() != dimensions or not tensor.is_floating_point():
        raise ShapeMismatch(f"vectors must be floating, of shape {shape}; got {tensor.dtype}, {tuple(tensor.shape)}")


def _not_finite(vectors: Tensor | list[Tensor]) -> list[int]:
    # NaN and infinity survive every sum, and a sum costs a twentieth of an element-wise test. Since sums of finite
    # numbers may overflow too, the elements of suspicious rows are tested.
    sums = [row.sum().item() for row in vectors] if isinstance(vectors, list) else vectors.sum(dim=1).tolist()
    return [
        row for row, total in enumerate(sums) if not math.isfinite(total) and not bool(vectors[row].isfinite().all())
    ]


def _centre(rule: Rule, vectors: Rows, centre: Tensor | None) -> Tensor | None:
    if "centre" not in rule.arguments:
        return None
    if centre is None:
        if rule.wants_centre:
            raise ConfigError(
                f"{rule.name} needs the model at the start of the round",
                remedy="give it as centre, or choose a rule without one, such as trimmed-mean",
                code="rule.needs-centre",
            )
        return None
    centre = _alike("centre", vectors, centre)
    if _not_finite([centre]):
        raise NonFinite("the centre has NaN or infinity")
    return centre


def _own(rule: Rule, vectors: Rows, finite: list[int], own: int | Tensor | None) -> int | None:
    """The index of the own row among the finite rows."""
    if not rule.wants_own:
        return None
    if own is None:
        raise ConfigError(f"{rule.name} needs the node's own row", code="rule.needs-own-vector")
    if not isinstance(own, int):
        row = _alike("own row", vectors, own)
        own = next((index for index in finite if bool((vectors[index] == row).all())), None)
    if own is None or not 0 <= own < len(vectors):
        raise ConfigError(
            f"own row{'' if own is None else f' {own}'} is not among the {len(vectors)} rows",
            code="rule.own-vector-not-found",
        )
    if own not in finite:
        raise NonFinite(f"own row {own} has NaN or infinity")
    return finite.index(own)


def _alike(what: str, vectors: Rows, vector: Tensor) -> Tensor:
    """The vector without gradient history, if its shape, dtype and device are those of the rows."""
    row = vectors[0]
    if (vector.shape, vector.dtype, vector.device) != (row.shape, row.dtype, row.device):
        raise ShapeMismatch(
            f"{what} must be {row.dtype}, {tuple(row.shape)} on {row.device}, as the rows; "
            f"got {vector.dtype}, {tuple(vector.shape)} on {vector.device}"
        )
    return vector.detach()
