"""Finds the layers whose running statistics change in training, such as BatchNorm, and handles these statistics."""

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from p2pnode.training.host_copies import on_host, uploaded
from p2pnode.training.parameters.methods import set_mode
from p2pnode.training.parameters.personal import is_personal

_SHIFT_MAX = 0.5
"""The user is warned if the final model's statistics shift a layer's normalised outputs by more than this.

The unit is the standard deviation of those outputs. Batches of 16 samples from the same data cause about 0.1.
"""

_EPSILON = 1e-5


def norm_layers(module: nn.Module) -> dict[str, _NormBase]:
    """Returns, by name, the layers whose running statistics change in training, such as BatchNorm.

    The statistics of all other layers are constants of the model.
    """
    kept = kept_in_evaluation(module)
    return {
        name: layer
        for name, layer in module.named_modules()
        if isinstance(layer, _NormBase) and layer.running_mean is not None and layer.momentum != 0 and layer not in kept
    }


def shares_statistics(module: nn.Module, layers: Collection[nn.Module], personal: str | None) -> bool:
    """Returns whether any of these `norm_layers` of the module has running statistics that are not `personal`."""
    means = {id(layer.get_buffer("running_mean")) for layer in layers}
    return any(id(buffer) in means and not is_personal(name, personal) for name, buffer in module.named_buffers())


def running_statistics(layers: Collection[_NormBase]) -> Tensor:
    """Returns the running means of all these layers, followed by their running variances, in one vector.

    The vector is (2·channels,) float32 on the CPU, where channels is the total over the layers.
    """
    # The dtype and the device are explicit, because the user may have changed torch's defaults.
    none = torch.empty(0, dtype=torch.float32, device="cpu")
    return torch.cat([none, *(buffer.float() for buffer in on_host(_statistics(layers)))])


def load_statistics(layers: Collection[_NormBase], statistics: Tensor) -> None:
    """Sets the layers' running means and variances from a vector in the form that `running_statistics` returns.

    Negative variances become 0. The layers' counts of batches become 0, so that they are equal at all nodes.
    """
    buffers = _statistics(layers)
    for buffer, values in zip(buffers, statistics.split_with_sizes([len(each) for each in buffers]), strict=True):
        buffer.copy_(uploaded(values, buffer.device))
    for layer in layers:
        if layer.running_var is not None:
            layer.running_var.clamp_(min=0)
        if layer.num_batches_tracked is not None:
            layer.num_batches_tracked.zero_()


def unlike_statistics(module: nn.Module, layers: Collection[nn.Module], own: Tensor, common: Tensor) -> str | None:
    """Returns a warning if the final model's running statistics differ much from this site's own, and otherwise None.

    The layers would then give other outputs at this site than they gave in training. The warning names the layer whose
    outputs shift most.

    Args:
        layers: The module's layers that have running statistics.
        own: The statistics with which this site trained, in the form that `running_statistics` returns.
        common: The final model's statistics, which come from all sites, in the same form.
    """
    (mean, variance), (centre, spread) = (each.double().view(2, -1) for each in (own, common))
    spread, variance = spread + _EPSILON, variance + _EPSILON
    squares = (mean - centre).square() / spread + ((variance / spread).sqrt() - 1).square()
    sizes = [len(layer.get_buffer("running_mean")) for layer in layers]
    parts = zip(layers, squares.split_with_sizes(sizes), strict=True)
    shifts = {layer: float(part.mean().sqrt()) for layer, part in parts if len(part)}
    if not any(shift > _SHIFT_MAX for shift in shifts.values()):
        return None
    names = {layer: name for name, layer in module.named_modules() if layer in shifts}
    worst = max(names, key=shifts.__getitem__)
    listed = ", ".join(f'"{name}"' for name in list(names.values())[:3]) + (", …" if len(names) > 3 else "")
    return (
        f"the {type(worst).__name__} {names[worst]!r} trained on this site's statistics, but the final model has those "
        f"of all sites, which shift its outputs by {shifts[worst]:.1f} deviations. That helps if the sites have "
        "other shares of the classes, and harms if the same class looks different, as between scanners. "
        f"Remedy: only in the second case, keep such layers at each site by personal=[{listed}] (FedBN); or use "
        "GroupNorm"
    )


def _statistics(layers: Collection[_NormBase]) -> list[Tensor]:
    return [layer.get_buffer(name) for name in ("running_mean", "running_var") for layer in layers]


def kept_in_evaluation(module: nn.Module) -> set[nn.Module]:
    """Returns the layers that must stay in evaluation mode while the module trains.

    A layer counts if the module's own `train` method leaves it in evaluation mode, or if it is in that mode now while
    the module as a whole is in training mode. So the modes must still be as the user set them.
    """
    with kept_modes(module) as modes:
        set_mode(module, training=True)
        return {layer for layer, training in modes.items() if not layer.training or (modes[module] and not training)}


@contextmanager
def kept_modes(module: nn.Module) -> Iterator[dict[nn.Module, bool]]:
    """Yields whether each layer is in training mode, and restores these modes at the end of the block."""
    modes = {layer: layer.training for layer in nn.Module.modules(module)}
    try:
        yield modes
    finally:
        set_modes(modes)


def set_modes(modes: dict[nn.Module, bool]) -> None:
    """Puts each layer in training mode if its value in `modes` is true, and otherwise in evaluation mode.

    Unlike `train`, it does not change a layer's children.
    """
    for layer, training in modes.items():
        layer.training = training


@contextmanager
def kept_statistics(layers: Collection[nn.Module]) -> Iterator[None]:
    """Restores the layers' running statistics and their counts of batches at the end of the block."""
    saved = [(buffer, buffer.clone()) for layer in layers for buffer in layer.buffers()]
    try:
        yield
    finally:
        for buffer, values in saved:
            buffer.copy_(values)


@contextmanager
def recomputed_norm_stats(layers: Collection[_NormBase]) -> Iterator[None]:
    """Makes the layers recompute their running statistics as the plain mean over all batches that pass inside the
    block.

    A layer that is in evaluation mode when it is called keeps its statistics.

    Source: "precise" batch normalisation, arXiv 2105.07576, section 3.
    """
    momenta, batches = {layer: layer.momentum for layer in layers}, Counter[nn.Module]()

    def begin_batch(layer: nn.Module, _: object) -> None:
        assert isinstance(layer, _NormBase)
        if layer.training:
            if not batches[layer]:
                layer.reset_running_stats()
            batches[layer] += 1
            # A momentum of None also gives the plain mean in BatchNorm, but not in InstanceNorm.
            layer.momentum = 1 / batches[layer]

    hooks = [layer.register_forward_pre_hook(begin_batch) for layer in layers]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()
        for layer, momentum in momenta.items():
            layer.momentum = momentum
