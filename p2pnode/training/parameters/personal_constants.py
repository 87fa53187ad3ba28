"""Keeps the constants of personal layers in the checkpoint, such as a frozen random projection.

The network's initial weights lack them, and a site's code may draw others after a restart. The layers that have trained
with them would then be worthless.
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from p2pnode.training.parameters import weights
from p2pnode.training.parameters.personal import is_personal
from p2pnode.training.parameters.sharded import is_sharded
from p2pnode.training.parameters.tensors import assign, is_dense, raw

_ENTRY = "personal constants"


class PersonalConstants:
    """Holds the values with which the frozen parameters and the buffers of personal layers began the run.

    Args:
        floats: False leaves out floating-point tensors, for a learner that keeps these itself.

    Attributes:
        state: The entry for a checkpoint, as bytes. It is empty if there are no such constants.
    """

    def __init__(self, module: nn.Module, personal: str | None, *, floats: bool = True) -> None:
        self._personal, self._floats = personal, floats
        data = bytearray().join(part for tensor in self._tensors(module) for part in raw(tensor))
        self.state = {_ENTRY: torch.frombuffer(data, dtype=torch.uint8)} if data else {}

    def restore(self, state: Mapping[str, Tensor], *modules: nn.Module) -> None:
        """Gives each module the values in a checkpoint, if these are of the same size and the run began with others."""
        saved, own = state.get(_ENTRY), self.state.get(_ENTRY)
        if saved is not None and own is not None and saved.shape == own.shape and not saved.equal(own):
            self.state = {_ENTRY: saved.clone()}
            for tensors in map(self._tensors, modules):
                for tensor, data in zip(tensors, saved.split_with_sizes([one.nbytes for one in tensors]), strict=True):
                    assign(tensor, data.clone().view(tensor.dtype).view(tensor.shape))

    def _tensors(self, module: nn.Module) -> list[Tensor]:
        constants = {} if self._personal is None else weights.constants(module)
        own = (each for name, each in constants.items() if is_personal(name, self._personal) and not is_sharded(each))
        return [
            each for each in own if is_dense(each) and each.numel() and (self._floats or not each.is_floating_point())
        ]
