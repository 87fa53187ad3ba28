"""The part of a model that each site trains for itself: one layer, such as a head, or several, as in FedBN.

Inside p2pnode it is one text: the names of layers, parameters or buffers, separated by commas.
"""

from collections.abc import Iterable
from typing import TypeAlias

from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from p2pnode.errors import ConfigError

Personal: TypeAlias = str | Iterable[str] | None
"""What users give."""

CHECKPOINTED = "_checkpoint_wrapped_module."
"""What torch's `checkpoint_wrapper` adds to the paths of weights, and takes out of the `state_dict`."""

_NORMS = (_NormBase, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)


def personal_part(given: Personal) -> str | None:
    """The text for a user's `personal=`; None if it names nothing.

    Raises:
        ConfigError: if it holds anything but names.
    """
    if given is None or isinstance(given, str):
        return given
    names = list(given) if isinstance(given, Iterable) else [given]
    for name in names:
        if not isinstance(name, str):
            raise ConfigError(
                f"personal: a {type(name).__name__} is no name",
                remedy='give names from model.named_modules(), such as "head" or ["bn1", "bn2"]',
                code="personal.not-a-name",
            )
    return ",".join(sorted(set(names))) or None


def is_personal(name: str, personal: str | None) -> bool:
    """Whether the weight of this name is in the personal part."""
    paths = (f"{name}.", f"{name}.".replace(CHECKPOINTED, ""))
    return personal is not None and any(path.startswith(f"{part}.") for path in paths for part in personal.split(","))


def require_parts(module: nn.Module, personal: str) -> None:
    """Check that each name is in the model, and that no layer's running statistics are torn apart.

    Raises:
        ConfigError: if not.
    """
    weights = dict(module.named_parameters(remove_duplicate=False)) | dict(module.named_buffers(remove_duplicate=False))
    for part in personal.split(","):
        if not any(is_personal(name, part) for name in weights):
            example = next((name for name, _ in reversed(list(module.named_parameters()))), "").rpartition(".")[0]
            raise ConfigError(
                f"personal = {part!r}: none of the trainable parameters are in it",
                remedy=f"name a part of the model, such as {example or 'head'}",
                code="personal.none-or-all",
            )
    for name, layer in module.named_modules():
        kept = {is_personal(f"{name}.running_{kind}", personal) for kind in ("mean", "var")}
        if isinstance(layer, _NormBase) and len(kept) > 1:
            raise ConfigError(
                f"personal: it has only a part of the statistics of {name}",
                remedy="name the layer",
                code="personal.splits-statistics",
            )


def frees_outputs(module: nn.Module, personal: str | None) -> bool:
    """Whether sites may differ in their columns and classes. Personal normalisation alone does not allow that."""
    return any(
        is_personal(f"{path}.{name}".lstrip("."), personal)
        for path, layer in module.named_modules(remove_duplicate=False)
        if not isinstance(layer, _NORMS)
        for name, _ in layer.named_parameters(recurse=False)
    )
