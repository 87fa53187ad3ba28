"""Finds what a script does to its model that the rounds do not keep."""

import zlib
from collections.abc import Callable, Iterable

import torch
from torch import Tensor

from p2pnode.loop.live_model import LiveModel

_SAMPLED = 2**12
"""Numbers of a weight that a checksum covers. So a check takes milliseconds, also of a large model."""

COUNT_STEPS = "if the loop calls no optimizer's step(), write attach(model, None), and network.step() after each step"
"""The remedy for steps that nothing counts."""

UNCOUNTED = f"the loop trained, but no step was counted, so this site contributed nothing. Remedy: {COUNT_STEPS}"


class Watch:
    """Compares a model with the last outcome of a round, and keeps the final one."""

    def __init__(self, model: LiveModel, warn: Callable[[str], None]) -> None:
        self._model, self._warn = model, warn
        self._constants = {name: checksum([tensor]) for name, tensor in model.constants.items()}
        self._drifting: set[str] = set()
        self._outcome = checksum(model.exchanged)
        self._final: list[Tensor] = []
        self._final_drifting: dict[str, Tensor] = {}

    @property
    def changed(self) -> bool:
        """Whether the exchanged parameters are not the last outcome."""
        return checksum(self._model.exchanged) != self._outcome

    def note_outcome(self) -> None:
        """The model has taken the outcome of a round."""
        self._outcome = checksum(self._model.exchanged)
        drifting = [name for name, each in self._model.constants.items() if checksum([each]) != self._constants[name]]
        if shared := [name for name in drifting if not self._model.is_personal(name)]:
            remedy = "keep it outside the model, or accept that the sites' models differ in it"
            if shared[0].endswith("running_mean"):
                remedy = "call model.train() before attach, so that the members pool these statistics"
            self._warn(
                f"model: training changes {shared[0]}, which the members do not exchange, and a restart resets. "
                f"Remedy: {remedy}"
            )
        self._drifting.update(drifting)

    def keep_final(self) -> None:
        """Copy all that training changes, for `undo`."""
        constants = self._model.constants
        self._final = [tensor.to("cpu", copy=True) for tensor in self._model.changing]
        self._final_drifting = {name: constants[name].to("cpu", copy=True) for name in self._drifting}

    def undo(self, *, last: bool = False) -> None:
        """Return to the final model. The `last` call frees its copy."""
        for tensor, final in zip(self._model.changing, self._final, strict=False):
            tensor.copy_(final)
        for name, tensor in self._model.constants.items() if self._final_drifting else ():
            if name in self._final_drifting:
                tensor.copy_(self._final_drifting[name])
        torch.clear_autocast_cache()
        if last:
            self._final, self._final_drifting = [], {}


def checksum(tensors: Iterable[Tensor]) -> int:
    """Of evenly spaced numbers of each tensor, on any device."""
    total = 0
    for tensor in tensors:
        spaced = tensor.detach().reshape(-1)[:: tensor.numel() // _SAMPLED | 1]
        sample = torch.empty(len(spaced), dtype=spaced.dtype, device="cpu").copy_(spaced)
        total = zlib.crc32(sample.view(torch.uint8).numpy().data, total)
    return total
