"""Weights that are spread over the ranks of a site, as FSDP2 leaves them: torch's `DTensor`.

Each operation on such a tensor may be a collective one, which would leave a single rank waiting for ever. So a rank
computes only with its `local` part. The node runs at rank 0, and reaches whole weights through an `Access`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Protocol, TypeAlias

from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.training.parameters.obstacles import Obstacle

Box: TypeAlias = tuple[slice, ...]
"""The part of a whole tensor that one rank holds."""

OTHER_SHARDS = "the node cannot gather the shards of FSDP 1 and DeepSpeed. Remedy: use DDP, or FSDP2's fully_shard"


class Access(Protocol):
    """Reads and writes the sharded weights that it contains, in one process."""

    def __contains__(self, weight: Tensor) -> bool: ...

    def read(self, weight: Tensor) -> Iterator[Tensor]:
        """Its rows on the CPU, in order and a few at a time."""

    def write(self, weight: Tensor, source: Tensor) -> None:
        """Give it the values of a whole tensor, rounded to its dtype."""


_open: list[Access] = []


def is_sharded(tensor: object) -> bool:
    """By its name, as importing the class takes a second."""
    return type(tensor).__name__ == "DTensor"


def local(tensor: Tensor) -> Tensor:
    """The numbers that this rank holds, in their own memory and without a gradient."""
    held: Tensor = tensor._local_tensor if is_sharded(tensor) else tensor  # type: ignore[attr-defined]
    return held.detach()


def is_gathering(layer: nn.Module) -> bool:
    """Whether `fully_shard` was called on this layer."""
    return any(each.__name__ == "FSDPModule" for each in type(layer).mro())


def groups_of(layer: Any) -> list[Any]:  # noqa: ANN401  an FSDPModule
    """Torch's `FSDPParamGroup`s of a layer that `is_gathering`. Older releases have at most one."""
    state = layer._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [each for each in groups if each is not None]


def own_class(layer: nn.Module) -> type:
    """The layer's class before `fully_shard`, which gives it a new one."""
    return next((each for each in type(layer).__bases__[1:] if is_gathering(layer)), type(layer))


def layout_obstacle(weight: Any) -> Obstacle | None:  # noqa: ANN401  a DTensor
    """Why the parts of this sharded weight are no boxes, and the remedy; None if they are."""
    if other := [each for each in weight.placements if type(each).__name__ not in ("Shard", "Replicate")]:
        return Obstacle(
            f"is placed as {other[0]!r}, as by tensor parallelism under FSDP2",
            remedy="shard it by fully_shard alone, on a mesh of one or two dimensions",
            code="model.unsupported-sharding",
        )
    return None


def box_of(weight: Any, place: tuple[int, ...]) -> Box:  # noqa: ANN401  a DTensor
    """The part at this place of its mesh. As in `torch.chunk`, the last parts may be shorter or empty."""
    box = [slice(0, length) for length in weight.shape]
    for placement, index, count in zip(weight.placements, place, weight.device_mesh.shape, strict=True):
        if placement.is_shard():
            whole = box[placement.dim]
            length = -(-(whole.stop - whole.start) // count)
            box[placement.dim] = slice(*(min(whole.stop, whole.start + length * at) for at in (index, index + 1)))
    return tuple(box)


@contextmanager
def opened(access: Access) -> Iterator[None]:
    """Inside, each thread of this process can read and write these weights by `p2pnode.training.parameters.tensors`."""
    _open.append(access)
    try:
        yield
    finally:
        _open.remove(access)


def access_to(weight: Tensor) -> Access:
    """The open access to a sharded weight.

    Raises:
        ConfigError: if there is none.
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
    """Any weight without its gradient: a sharded one in rows on the CPU, and another one at once."""
    return access_to(weight).read(weight) if is_sharded(weight) else iter([weight.detach()])
