"""Gives access to weights that FSDP2 has sharded over the ranks (processes) of a site, as torch's `DTensor`.

Any operation on such a tensor may be a collective one, and a rank that calls it alone would wait for ever. So a rank
computes only with its `local` shard. The node runs at rank 0, and reads and writes whole weights through an `Access`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from torch import Tensor, nn

from p2pnode.errors import ConfigError

type Box = tuple[slice, ...]
"""A box is the part of a whole tensor that one rank holds, given as one slice for each dimension."""


class Access(Protocol):
    """Lets one process read and write whole weights that are sharded over several ranks.

    The test `weight in access` tells whether this object serves a given weight.
    """

    def __contains__(self, weight: Tensor) -> bool: ...

    def read(self, weight: Tensor) -> Iterator[Tensor]:
        """Yields all rows of the sharded weight on the CPU, in order and a few at a time."""

    def write(self, weight: Tensor, source: Tensor) -> None:
        """Sets the sharded weight to the values of the whole tensor `source`, rounded to the weight's dtype."""


_open: list[Access] = []


def is_sharded(tensor: object) -> bool:
    """Returns whether the object is a `DTensor`, which is a tensor that is spread over several ranks.

    It compares the name of the class, because importing the class takes a second.
    """
    return type(tensor).__name__ == "DTensor"


def local(tensor: Tensor) -> Tensor:
    """Returns this rank's shard of a sharded tensor, or all of an ordinary tensor, detached and without a copy."""
    held: Tensor = tensor._local_tensor if is_sharded(tensor) else tensor  # type: ignore[attr-defined]
    return held.detach()


def is_gathering(layer: nn.Module) -> bool:
    """Returns whether FSDP2's `fully_shard` was called on this layer, which then gathers its weights for each pass."""
    return any(each.__name__ == "FSDPModule" for each in type(layer).mro())


def groups_of(layer: Any) -> list[Any]:  # noqa: ANN401  an FSDPModule
    """Returns torch's `FSDPParamGroup` objects of a layer on which `fully_shard` was called.

    In older releases of torch, a layer has at most one group.
    """
    state = layer._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [each for each in groups if each is not None]


def own_class(layer: nn.Module) -> type:
    """Returns the class that the layer had before `fully_shard` gave it a new one, or else its present class."""
    return next((each for each in type(layer).__bases__[1:] if is_gathering(layer)), type(layer))


def layout_obstacle(weight: Any) -> ConfigError | None:  # noqa: ANN401  a DTensor
    """Returns the reason why the node cannot gather this sharded weight, with a remedy, or None if it can.

    The node can gather a weight if each rank holds one rectangular block, as the placements `Shard` and `Replicate`
    give.
    """
    if other := [each for each in weight.placements if type(each).__name__ not in ("Shard", "Replicate")]:
        return ConfigError(
            f"is placed as {other[0]!r}, as by tensor parallelism under FSDP2",
            remedy="shard it by fully_shard alone, on a mesh of one or two dimensions",
            code="model.unsupported-sharding",
        )
    return None


def box_of(weight: Any, place: tuple[int, ...]) -> Box:  # noqa: ANN401  a DTensor
    """Returns the slices of the whole weight that the rank at the coordinates `place` of the device mesh holds.

    The weight is divided as by `torch.chunk`, so the last shards may be shorter or empty.
    """
    box = [slice(0, length) for length in weight.shape]
    for placement, index, count in zip(weight.placements, place, weight.device_mesh.shape, strict=True):
        if placement.is_shard():
            whole = box[placement.dim]
            length = -(-(whole.stop - whole.start) // count)
            box[placement.dim] = slice(*(min(whole.stop, whole.start + length * at) for at in (index, index + 1)))
    return tuple(box)


@contextmanager
def opened(access: Access) -> Iterator[None]:
    """Registers `access` for the block, so that every thread of this process can read and write its sharded weights.

    The functions of `p2pnode.training.parameters.tensors` then find it through `access_to`.
    """
    _open.append(access)
    try:
        yield
    finally:
        _open.remove(access)


def access_to(weight: Tensor) -> Access:
    """Returns the `Access` that can read and write this sharded weight, among those that `opened` has registered.

    Raises:
        ConfigError: No registered access serves the weight.
    """
    for access in tuple(_open):
        if weight in access:
            return access
    raise ConfigError(
        "model: its weights are sharded, and only the node of `p2pnode.attach` can gather them",
        remedy="give the model before fully_shard; `p2pnode export` writes the whole weights of a finished run",
        code="model.shards-need-attach",
    )


def pieces(weight: Tensor) -> Iterator[Tensor]:
    """Returns an iterator over the values of a weight, detached from autograd.

    A sharded weight is gathered on the CPU, a few rows at a time. Any other weight comes as a single piece.
    """
    return access_to(weight).read(weight) if is_sharded(weight) else iter([weight.detach()])
