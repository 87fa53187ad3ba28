"""Removes NaN and infinity from the state that a script keeps beside its exchanged weights.

Each round repairs the exchanged weights. But one bad batch also reaches the optimizer's moments, the running statistics
and the personal layers, and no later batch removes it from these. So the end of each round looks at them:

| state | if it is not finite |
| --- | --- |
| an optimizer's state of a parameter | is deleted. The optimizer makes it anew, as for a new parameter |
| a number in a parameter group | gets its value of the last round |
| running statistics, personal layers, other buffers that training changes | get their values of the last round |

A `GradScaler` halves its scale for each such batch, and needs thousands of steps for each doubling. So a scale that has
collapsed is put back too.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.amp import GradScaler
from torch.optim import Optimizer

from p2pnode.errors import with_remedy
from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.weights.changes import ChangeDetector
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.training.optimizers.soundness import unsound_parameters
from p2pnode.training.parameters.flat_model import is_finite
from p2pnode.training.parameters.normalisation import running_statistics
from p2pnode.training.parameters.sharded import local
from p2pnode.training.parameters.tensors import is_dense, small_buffers

COLLAPSE = 2**10
"""A scale has collapsed if it is this many times smaller than when it was last stable."""

_AGAINST_RESETS = "check the data for NaN and extreme values, and lower the learning rate"
_REMEDY = (
    f"if this recurs, {_AGAINST_RESETS}. Restore any other state that the bad step has reached, such as your own "
    "moving average of the weights"
)


@dataclass(slots=True)
class _Scale:
    """A scaler's scale at the end of the last round, and that of the last round in which it has not fallen."""

    last: float = math.inf
    stable: float = 0.0


class Healer:
    """Heals this process's part of a script's state. All ranks of the script must make the same calls.

    It keeps one copy of the personal layers, the running statistics and the `small_buffers`, on the CPU. A larger
    buffer joins them once training has changed it.

    Args:
        changes: knows which further buffers and frozen parameters the training changes.
        warn: is told what was reset.

    Attributes:
        failure: the cause and the remedy while most rounds have needed a reset, and otherwise None. Statistics that
            are put back in each round would never learn anything.
    """

    def __init__(
        self, model: LiveModel, changes: ChangeDetector, ranks: Ranks, warn: Callable[[Finding], None]
    ) -> None:
        self._model, self._changes, self._ranks, self._warn = model, changes, ranks, warn
        self._groups = WeakKeyDictionary[Optimizer, list[dict[str, float]]]()
        self._scales = WeakKeyDictionary[GradScaler, _Scale]()
        self._small = set(small_buffers(model.module))
        self.failure: str | None = None
        self._rounds = self._unsound_rounds = 0
        self._last_reset, self._was_reset = "", False
        self._sound: dict[str, Snapshot] = {}
        """The last finite values of each tensor, by its name."""
        if not is_finite(running_statistics(model.norm_layers)):  # An earlier release may have saved them so.
            for layer in model.norm_layers:
                layer.reset_running_stats()
            text = "the checkpoint's running statistics had NaN or infinity, and start afresh"
            warn(Finding("run.state-reset", "note", text, _REMEDY))
        self._heal_tensors()

    def follow(self, optimizer: Optimizer) -> None:
        """Notes an optimizer of the model that is about to step."""
        if optimizer not in self._groups:
            self._groups[optimizer] = [*map(_finite_numbers, optimizer.param_groups)]

    def follow_scaler(self, scaler: GradScaler) -> None:
        """Notes a scaler that steps an optimizer of the model."""
        if scaler not in self._scales and scaler.is_enabled():
            self._scales[scaler] = _Scale()

    def heal(self, *, ends_round: bool) -> None:
        """Resets all that is not finite, and says so. Call it whenever the node is about to read or write the model."""
        tensors = self._heal_tensors()
        resets = [f"{_listed(tensors)} had NaN or infinity, and got the values of the last round"] if tensors else []
        for optimizer in list(self._groups):
            resets += self._heal_optimizer(optimizer)
        for scaler, scale in list(self._scales.items()):
            resets += _heal_scale(scaler, scale, cause_is_gone=bool(tensors))
        # Only rank 0 has a log, and another rank's shard may be the only one that was reset.
        if not self._ranks.all(not resets):
            self._last_reset = "; ".join(resets) or "another rank's part of the state had NaN or infinity"
            self._was_reset = True
            self._warn(Finding("run.state-reset", "note", self._last_reset, _REMEDY))
        if ends_round:
            self._rounds, self._unsound_rounds = self._rounds + 1, self._unsound_rounds + self._was_reset
            text = f"this site's state was reset in {self._unsound_rounds} of {self._rounds} rounds: {self._last_reset}"
            is_broken = self._unsound_rounds > max(1, self._rounds / 2)
            self.failure, self._was_reset = with_remedy(text, _AGAINST_RESETS) if is_broken else None, False

    def _heal_optimizer(self, optimizer: Optimizer) -> Iterator[str]:
        name = type(optimizer).__name__
        if unsound := unsound_parameters(optimizer):
            for parameter in unsound:
                _start_afresh(optimizer, parameter)
            names: dict[Tensor, str] = {each: key for key, each in self._model.module.named_parameters()}
            listed = _listed(names.get(each, "a parameter") for each in unsound)
            yield f"the state of the optimizer {name} had NaN or infinity for {listed}, and starts afresh there"
        # An optimizer that estimates its own rate keeps that estimate in its groups.
        for group, sound in zip(optimizer.param_groups, self._groups[optimizer], strict=False):
            for key, value in sound.items():
                if isinstance(group.get(key), float) and math.isnan(group[key]):
                    group[key] = value
                    yield f"{key!r} of the optimizer {name} was NaN, and got the value of the last round"
        self._groups[optimizer] = [*map(_finite_numbers, optimizer.param_groups)]

    def _heal_tensors(self) -> list[str]:
        """Restores each tensor that was finite and no longer is, keeps the others' values, and returns its names."""
        tensors, healed = self._tensors(), []
        now = self._model.snapshot([*tensors.values()])
        for index, (name, tensor) in enumerate(tensors.items()):
            if is_finite(values := now.rows(index, None)):
                self._sound[name] = Snapshot([tensor], [values])
            elif name in self._sound:
                self._sound[name].restore([tensor])
                healed.append(name)
        return healed

    def _tensors(self) -> dict[str, Tensor]:
        """Returns the floating-point tensors that training may change, and that no round exchanges, by name."""
        module, own = self._model.module, set(self._model.own)
        return {
            name: each
            for name, each in (*module.named_parameters(), *module.named_buffers())
            if each in own or name in self._small or name in self._changes.drifting
            if each.is_floating_point() and each.element_size() > 1 and is_dense(local(each))
        }


@torch.no_grad()
def _start_afresh(optimizer: Optimizer, parameter: Tensor) -> None:
    if not optimizer.defaults.get("capturable"):
        del optimizer.state[parameter]
        return
    # A CUDA graph goes on writing to these tensors. Only NAdam's product of momenta does not begin at zero.
    for name, entry in optimizer.state[parameter].items():
        if isinstance(entry, Tensor):
            entry.fill_(name == "mu_product")


def _heal_scale(scaler: GradScaler, scale: _Scale, *, cause_is_gone: bool) -> Iterator[str]:
    """Puts a collapsed scale back once it has stopped falling. If it falls again at once, the gradients need that."""
    before, scale.last = scale.last, scaler.get_scale()
    if scale.last < before and not cause_is_gone:
        return
    if scale.last * COLLAPSE > scale.stable or not scale.stable:
        scale.stable = scale.last
        return
    scaler.load_state_dict(scaler.state_dict() | {"scale": scale.stable})
    scale.last, scale.stable = math.inf, 0.0
    yield f"the scale of the GradScaler had collapsed after skipped steps, and is {scaler.get_scale():g} again"


def _finite_numbers(group: dict[str, Any]) -> dict[str, float]:
    return {key: value for key, value in group.items() if isinstance(value, float) and math.isfinite(value)}


def _listed(names: Iterable[str]) -> str:
    first, *more = names
    return f"{first} and {len(more)} more" if more else first
