"""Runs an aggregation rule: checks its input vectors, drops those that are not finite, and aggregates the others.

The input vectors are called rows. `aggregate_with_info` finds the rule in `registry`, which names its function in
`rules`. That function uses the compiled `kernels` where they fit, and torch otherwise.
"""

from __future__ import annotations  # so that `inspect.signature` needs none of the types that load torch

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pnode.aggregation.registry import find
from p2pnode.aggregation.rule import Rule
from p2pnode.errors import ConfigError, NonFinite, ShapeMismatch

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor

    from p2pnode.aggregation.basis import Basis
    from p2pnode.aggregation.rows import Rows


class AggregationResult[Vector: (Tensor, NDArray[Any])](NamedTuple):
    """The result of a rule: the aggregate, and the input rows that contribute to it.

    Args:
        vector: The finite aggregate, of shape (d,). It has the rows' dtype and device, and shares no memory with them.
        kept: The ascending indices of the rows that contribute. A coordinate-wise rule keeps all finite rows.
        dropped: The ascending indices of the rows that were left out because they have NaN or infinity.
    """

    vector: Vector
    kept: tuple[int, ...]
    dropped: tuple[int, ...]


def aggregate_with_info[Vector: (Tensor, NDArray[Any])](
    name: str,
    vectors: Vector | Sequence[Vector],
    *,
    f: int,
    own: int | Vector | None = None,
    centre: Vector | None = None,
    seed: int = 0,
    basis: Basis | None = None,
) -> AggregationResult[Vector]:
    """Aggregates `vectors` by a rule, and reports which rows contributed.

    A row that is not finite is certainly Byzantine. The rule runs on the others, with f lowered by one for each. Sums
    have at least float32 precision.

    Args:
        name: The name of the rule, as `find` takes it.
        vectors: One floating-point tensor of shape (n, d), or n tensors of shape (d,). They are never modified, and at
            least n − f must be honest. If they are NumPy arrays, so is the result.
        f: The number of rows that may be Byzantine.
        own: The member's own row, by index or by value. Rules that do not need it ignore it.
        centre: The model at the start of the round, of shape (d,). Rules that do not need it ignore it.
        seed: The seed from which bucketing draws its buckets.
        basis: The layers of the vectors, for `rotated-trimmed-mean`. By default, each vector counts as one tensor.

    Raises:
        ConfigError: The rule is unknown, f is negative, or the rule cannot take this number of rows. Or the rule needs
            `own` or `centre`, and it is missing.
        ShapeMismatch: The vectors have another shape or no floating-point dtype, or another argument does not fit them.
        NonFinite: More than f rows, the own row or the centre are not finite, or the aggregate overflows.
    """
    from numpy import ndarray
    from torch import from_numpy

    def tensors(given: Any) -> Any:  # noqa: ANN401  whatever is no array stays
        if isinstance(given, list | tuple):
            return [tensors(row) for row in given]
        return from_numpy(given.copy()) if isinstance(given, ndarray) else given

    result: AggregationResult[Any] = _of_tensors(
        find(name), tensors(vectors), f, tensors(own), tensors(centre), seed, basis
    )
    return result._replace(vector=result.vector.numpy()) if isinstance(vectors[0], ndarray) else result


def _of_tensors(
    rule: Rule, vectors: Rows, f: int, own: int | Tensor | None, centre: Tensor | None, seed: int, basis: Basis | None
) -> AggregationResult[Tensor]:
    from p2pnode.aggregation.kernels.dispatch import serves_cpu  # These need torch.
    from p2pnode.aggregation.kernels.interface import NonFiniteInput
    from p2pnode.aggregation.rules.points import WeightedPoints

    vectors = _checked(rule, vectors, f)
    centre = _centre(rule, vectors, centre)

    def applied(rows: Rows, finite: list[int], *, is_checked: bool = False) -> tuple[Tensor, tuple[int, ...]]:
        """Returns the aggregate of the `finite` rows, and the kept ones. It checks it, unless the kernel has."""
        given = {"f": f - len(vectors) + len(finite), "own": _own(rule, vectors, finite, own), "centre": centre}
        vector, kept = rule.apply(WeightedPoints(rows), given | {"seed": seed, "basis": basis})
        if not is_checked and _not_finite([vector]):
            raise NonFinite(f"{rule.name}: the rows to be averaged differ by more than {vector.dtype} can hold")
        return vector, kept

    # Compiled kernels notice NaN and infinity themselves, which saves a pass over the rows.
    if rule.detects_non_finite and serves_cpu(vectors):
        with suppress(NonFinite, NonFiniteInput):
            return AggregationResult(*applied(vectors, list(range(len(vectors))), is_checked=rule.only_sorts), ())
    dropped = _not_finite(vectors)
    if len(dropped) > f:
        raise NonFinite(
            f"vectors with NaN or infinity in rows {', '.join(map(str, dropped))} of {len(vectors)}, where f={f}"
        )
    finite = [row for row in range(len(vectors)) if row not in dropped]
    vector, kept = applied([vectors[row] for row in finite] if dropped else vectors, finite)
    return AggregationResult(vector, tuple(finite[row] for row in kept), tuple(dropped))


def aggregate[Vector: (Tensor, NDArray[Any])](
    name: str,
    vectors: Vector | Sequence[Vector],
    *,
    f: int,
    own: int | Vector | None = None,
    centre: Vector | None = None,
    seed: int = 0,
    basis: Basis | None = None,
) -> Vector:
    """Returns the aggregate of `vectors` by a rule. `aggregate_with_info` describes the arguments and errors."""
    return aggregate_with_info(name, vectors, f=f, own=own, centre=centre, seed=seed, basis=basis).vector


def _checked(rule: Rule, vectors: Rows, f: int) -> Tensor | list[Tensor]:
    """Checks the number and shapes of the vectors, and returns them without their gradient history.

    Separate vectors are stacked, unless compiled kernels take them as they are. Each row is made contiguous, because
    the rounding of a sum depends on the order in memory.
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
    """Returns the indices of the rows that have NaN or infinity."""
    sums = [row.sum().item() for row in vectors] if isinstance(vectors, list) else vectors.sum(dim=1).tolist()
    return [
        row for row, total in enumerate(sums) if not math.isfinite(total) and not bool(vectors[row].isfinite().all())
    ]


def _centre(rule: Rule, vectors: Rows, centre: Tensor | None) -> Tensor | None:
    """Returns the checked centre, or None if the rule runs without one."""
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
    """Returns the index of the member's own row among the finite rows, or None if the rule does not need it."""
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
    """Checks that a vector has the rows' shape, dtype and device, and returns it without its gradient history."""
    row = vectors[0]
    if (vector.shape, vector.dtype, vector.device) != (row.shape, row.dtype, row.device):
        raise ShapeMismatch(
            f"{what} must be {row.dtype}, {tuple(row.shape)} on {row.device}, as the rows; "
            f"got {vector.dtype}, {tuple(vector.shape)} on {vector.device}"
        )
    return vector.detach()
