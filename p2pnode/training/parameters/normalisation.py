"""Finds the layers whose running statistics change in training, and computes these statistics."""

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

_SHIFT_MAX = 0.5
"""In standard deviations of a layer's normalised outputs. Batches of 16 from the same data cause about 0.1."""

_EPSILON = 1e-5


def norm_layers(module: nn.Module) -> dict[str, _NormBase]:
    """The layers with running statistics that change in training, such as BatchNorm, by name.

    The statistics of all other layers are constants of the model.
    """
    kept = kept_in_evaluation(module)
    return {
        name: layer
        for name, layer in module.named_modules()
        if isinstance(layer, _NormBase) and layer.running_mean is not None and layer.momentum != 0 and layer not in kept
    }


def running_statistics(layers: Collection[_NormBase]) -> Tensor:
    """The running means of all these layers, and then their variances: (2·channels,) float32 on the CPU."""
    none = torch.empty(0, dtype=torch.float32, device="cpu")  # whatever defaults the user has set
    return torch.cat([none, *(buffer.float().cpu() for buffer in _statistics(layers))])


def load_statistics(layers: Collection[_NormBase], statistics: Tensor) -> None:
    """Set what `running_statistics` returns. The counts of batches become 0, so that they are equal at all nodes."""
    buffers = _statistics(layers)
    for buffer, values in zip(buffers, statistics.split_with_sizes([len(each) for each in buffers]), strict=True):
        buffer.copy_(values)
    for layer in layers:
        if layer.running_var is not None:
            layer.running_var.clamp_(min=0)
        if layer.num_batches_tracked is not None:
            layer.num_batches_tracked.zero_()


def unlike_statistics(module: nn.Module, layers: Collection[nn.Module], own: Tensor, common: Tensor) -> str | None:
    """A warning, if the final model's `running_statistics` change what the layers gave at this site in training."""
    (mean, variance), (centre, spread) = (each.double().view(2, -1) for each in (own, common))
    spread, variance = spread + _EPSILON, variance + _EPSILON
    squares = (mean - centre).square() / spread + ((variance / spread).sqrt() - 1).square()
    sizes = [len(layer.get_buffer("running_mean")) for layer in layers]
    shifts = dict(zip(layers, (float(part.mean().sqrt()) for part in squares.split_with_sizes(sizes)), strict=True))
    if not any(shift > _SHIFT_MAX for shift in shifts.values()):
        return None
    names = {layer: name for name, layer in module.named_modules() if layer in shifts}
    worst = max(names, key=shifts.__getitem__)
    listed = ", ".join(f'"{name}"' for name in list(names.values())[:3]) + (", …" if len(names) > 3 else "")
    return (
        f"the {type(worst).__name__} {names[worst]!r} trained on this site's statistics, but the final model has those "
        f"of all sites, which shift its outputs by {shifts[worst]:.1f} deviations. The model may be much worse here "
        "than before the last round. "
        f"Remedy: if the sites' inputs differ, as scanners do, keep such layers at each site by personal=[{listed}] "
        "(FedBN); or use GroupNorm"
    )


def _statistics(layers: Collection[_NormBase]) -> list[Tensor]:
    return [layer.get_buffer(name) for name in ("running_mean", "running_var") for layer in layers]


def kept_in_evaluation(module: nn.Module) -> set[nn.Module]:
    """The layers that stay in evaluation mode while the module trains.

    The user's `train` leaves them there, or they alone are in that mode now. The module must be as the user made it.
    """
    modes = {layer: layer.training for layer in module.modules()}
    module.train()
    kept = {layer for layer, training in modes.items() if not layer.training or (modes[module] and not training)}
    set_modes(modes)
    return kept


def set_modes(modes: dict[nn.Module, bool]) -> None:
    """Set whether each layer is in training mode."""
    for layer, training in modes.items():
        layer.training = training


@contextmanager
def recomputed_norm_stats(layers: Collection[_NormBase]) -> Iterator[None]:
    """Recompute running statistics as the plain mean over all batches that the layers process inside.

    A layer that is in evaluation mode when its turn comes keeps its statistics. Source: "precise" batch normalisation,
    arXiv 2105.07576, section 3.
    """
    momenta, batches = {layer: layer.momentum for layer in layers}, Counter[nn.Module]()

    def begin_batch(layer: nn.Module, _: object) -> None:
        assert isinstance(layer, _NormBase)
        if layer.training:
            if not batches[layer]:
                layer.reset_running_stats()
            batches[layer] += 1
            layer.momentum = 1 / batches[layer]  # None would do, but not for InstanceNorm

    hooks = [layer.register_forward_pre_hook(begin_batch) for layer in layers]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()
        for layer, momentum in momenta.items():
            layer.momentum = momentum
