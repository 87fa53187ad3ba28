"""Lets copies of a fresh model, such as a moving average or a target network, begin with the network's weights.

A script copies its model right after making it. Entering the block then replaces the model's random weights, and the
copies would keep a draw that nobody trains.
"""

import gc
from collections import defaultdict
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pnode.training import weights
from p2pnode.training.custom.notices import seem_trained

_PLAIN = (Tensor, nn.Parameter)

STALE = (
    "the script has a copy of its model, which keeps its weights while the model takes the network's. Remedy: none for "
    "a teacher; make a moving average inside the with block"
)


class Copies:
    """The tensors of this process that equal a parameter which the initial weights in `start` will replace.

    Attributes:
        trained: whether the parameters seem trained or loaded. A copy may then be meant to keep them.
    """

    def __init__(self, module: nn.Module, start: Path) -> None:
        given = weights.plain_names(weights.read(start)[0]) if start.exists() else {}
        replaced: dict[torch.Size, list[Tensor]] = defaultdict(list)
        for name, parameter in weights.plain_names(dict(module.named_parameters())).items():
            if name in given and given[name].shape == parameter.shape and not _equal(given[name], parameter):
                replaced[parameter.shape].append(parameter)
        own = {_memory(each) for each in module.parameters()}
        self._pairs = [
            (tensor, parameter)
            for tensor in (gc.get_objects() if replaced else ())
            if type(tensor) in _PLAIN and _is_dense(tensor) and tensor.shape in replaced and _memory(tensor) not in own
            for parameter in replaced[tensor.shape]
            if _is_copy(tensor, parameter)
        ]
        self.trained = bool(self._pairs) and seem_trained(module, given)

    @property
    def stale(self) -> bool:
        """Whether another module keeps weights that the model gives up."""
        return self.trained and any(isinstance(tensor, nn.Parameter) for tensor, _ in self._pairs)

    def follow(self) -> None:
        """Give the copies of fresh parameters the values that these have now."""
        with torch.inference_mode():
            for tensor, parameter in () if self.trained else self._pairs:
                tensor.copy_(parameter)


def _is_dense(tensor: Tensor) -> bool:
    plain = tensor.layout == torch.strided and not tensor.is_nested and not tensor.is_meta
    return plain and tensor.is_floating_point() and tensor.grad_fn is None and torch._C._has_storage(tensor)


def _memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if type(tensor) in _PLAIN and _is_dense(tensor) else 0


def _is_copy(tensor: Tensor, parameter: Tensor) -> bool:
    """Any tensor may be full of one number by chance."""
    return _equal(tensor, parameter) and (
        bool(tensor.min() != tensor.max()) or (isinstance(tensor, nn.Parameter) and tensor.numel() == 1)
    )


def _equal(tensor: Tensor, parameter: Tensor) -> bool:
    """After the parameter has moved to the tensor's device and dtype. One number rules out most tensors."""
    first = (slice(1),) * tensor.ndim
    return all(tensor.detach()[part].equal(parameter.detach()[part].to(tensor)) for part in (first, ...))
