"""Identifies the personal part of a model, which each site trains for itself and does not exchange.

The personal part is one layer, such as a head, or several, as in FedBN. Inside p2pnode, one string names it: the names
of layers, parameters or buffers, separated by commas.

A network knows only the names of personal weights. Their shapes and values are those that each site's code gives them:
no fingerprint, file of initial weights or signature holds either.
"""

from collections.abc import Iterable
from functools import lru_cache

from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from p2pnode.errors import ConfigError

type Personal = str | Iterable[str] | None
"""Users name the layers that each site keeps to itself in one of these forms: a name, several names, or None."""

CHECKPOINTED = "_checkpoint_wrapped_module."
"""Torch's `checkpoint_wrapper` adds this segment to the paths of weights, but removes it from `state_dict` keys."""

_PEFT = "base_model.model."
"""Peft puts this segment into the paths of a model's weights, but the layers remain attributes of the wrapper."""

_NORMS = (_NormBase, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)


def personal_part(given: Personal) -> str | None:
    """Converts a user's `personal=` argument into one string of comma-separated names, or None if it names nothing.

    A string is returned unchanged. The names in a collection are sorted, and duplicates are removed.

    Raises:
        ConfigError: The argument holds something that is not a string.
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
    """Returns whether the weight with this name belongs to the part of the model that each site keeps to itself.

    Args:
        personal: The comma-separated names of that part's layers, parameters or buffers, or None if there is none.
    """
    return personal is not None and any(_is_in(path, personal) for path in {name, name.replace(_PEFT, "")})


def _is_in(name: str, personal: str) -> bool:
    return _plain(name).startswith(_parts(personal))


@lru_cache(maxsize=4)
def _parts(personal: str) -> tuple[str, ...]:
    return tuple(map(_plain, personal.split(",")))


def _plain(path: str) -> str:
    """Appends a dot, and removes the segments of `torch.compile` and `checkpoint_wrapper`, as a file's names do."""
    return f"{path}.".replace(CHECKPOINTED, "").replace("_orig_mod.", "")


def require_parts(module: nn.Module, personal: str) -> None:
    """Checks that each of the comma-separated names in `personal` is a valid part of the model for a site to keep.

    Raises:
        ConfigError: A name matches no parameter or buffer, or two layers; or the names include only one of a layer's
            running mean and running variance.
    """
    weights = dict(module.named_parameters(remove_duplicate=False)) | dict(module.named_buffers(remove_duplicate=False))
    for part in personal.split(","):
        found = {_is_in(name, part): name for name in weights if is_personal(name, part)}
        if len(found) > 1:
            raise ConfigError(
                f"personal = {part!r}: it names both {found[True]} and {found[False]}",
                remedy=f"rename {part} in the outer model",
                code="personal.not-a-name",
            )
        if not found:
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
    """Returns whether the personal layers allow the sites to differ in their input columns and output classes.

    That is so if any personal parameter lies outside the normalisation layers. Personal normalisation alone does not
    allow such differences.
    """
    return any(
        is_personal(f"{path}.{name}".lstrip("."), personal)
        for path, layer in module.named_modules(remove_duplicate=False)
        if not isinstance(layer, _NORMS)
        for name, _ in layer.named_parameters(recurse=False)
    )
