"""Finds the layers whose running statistics change in training, and computes these statistics."""

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase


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
