"""Removes NaN and infinity from the state that a script keeps beside its exchanged weights.

Each round repairs the exchanged weights. But one bad batch also reaches the optimizer's moments, the running statistics
and the personal layers, and no later batch removes it from these. So the end of each round looks at them:

| state | if it is not finite |
| --- | --- |
| an optimizer's state of a parameter | starts afresh |
| a number in a parameter group | gets its value of the last round |
| running statistics, personal layers, other weights that training changes | get their values of the last round |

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
from torch.optim import Adagrad, Optimizer

from p2pnode.errors import with_remedy
from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.weights.changes import ChangeDetector
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.training.optimizers.soundness import is_damaged, unsound_parameters
from p2pnode.training.parameters.flat_model import is_finite
from p2pnode.training.parameters.normalisation import running_statistics
from p2pnode.training.parameters.sharded import local
from p2pnode.training.parameters.tensors import SMALL_BUFFER, is_dense, small_buffers

COLLAPSE = 2**10
"""A scale has collapsed if it is this many times smaller than when it was last stable."""

SCALE_MIN = 2.0**-14
"""No sound gradients need a smaller scale, so a scaler that has one skips all steps."""

_AGAINST_RESETS = "check the data for NaN and extreme values, and lower the learning rate"
_REMEDY = (
    f"if this recurs, {_AGAINST_RESETS}. Restore any other state that the bad step has reached, such as your own "
    "moving average of the weights"
)


@dataclass(slots=True)
class _Followed:
    """What is known of an optimizer.

    Args:
        groups: the finite numbers of each parameter group at the end of the last round.
        needs_its_tensors: whether the optimizer may fail if a parameter's state is deleted.
        scalars_are_finite: False if single numbers of its state are infinite by design; None before its first round.
    """

    groups: list[dict[str, float]]
    needs_its_tensors: bool
    scalars_are_finite: bool | None = None


@dataclass(slots=True)
class _Scale:
    """A scaler's scale at the end of the last round, and that of the last round in which it has not fallen."""

    last: float = math.inf
    stable: float = 0.0


class Healer:
    """Heals this process's part of a script's state. All ranks of the script must make the same calls.

    It keeps one copy of the personal layers, the running statistics and the `small_buffers`, on the CPU. Any other
    weight joins them once training has changed it. Small frozen parameters have a copy until that is known.

    Args:
        changes: knows which further buffers and frozen parameters the training changes.
        warn: is told what was reset.
    """

    def __init__(
        self, model: LiveModel, changes: ChangeDetector, ranks: Ranks, warn: Callable[[Finding], None]
    ) -> None:
        self._model, self._changes, self._ranks, self._warn = model, changes, ranks, warn
        self._optimizers = WeakKeyDictionary[Optimizer, _Followed]()
        self._scales = WeakKeyDictionary[GradScaler, _Scale]()
        self._unsound_rounds, self._last_unsound, self._last_fault = 0, -1, ""
        self._sound: dict[str, Snapshot] = {}
        """The last finite values of each tensor, by its name."""
        if not is_finite(running_statistics(model.norm_layers)):  # An earlier release may have saved them so.
            for layer in model.norm_layers:
                layer.reset_running_stats()
            text = "the checkpoint's running statistics had NaN or infinity, and start afresh"
            warn(Finding("run.state-reset", "note", text, _REMEDY))
        self._small = {name for name, each in model.module.named_parameters() if _is_small_and_frozen(each)}
        self._small |= (buffers := set(small_buffers(model.module)))
        self._heal_tensors()
        self._small, self._looks = buffers, 0

    def follow(self, optimizer: Optimizer) -> None:
        """Notes an optimizer of the model that is about to step."""
        if optimizer not in self._optimizers:
            # Most optimizers make a missing state in their next step. Some make it only in their constructor, and a
            # CUDA graph goes on writing to the tensors that it has captured.
            is_lazy = type(optimizer).__module__.startswith("torch.optim.") and not isinstance(optimizer, Adagrad)
            is_bound = bool(optimizer.defaults.get("capturable")) or (any(optimizer.state.values()) and not is_lazy)
            self._optimizers[optimizer] = _Followed([*map(_finite_numbers, optimizer.param_groups)], is_bound)

    def follow_scaler(self, scaler: GradScaler) -> None:
        """Notes a scaler that steps an optimizer of the model."""
        if scaler not in self._scales and scaler.is_enabled():
            self._scales[scaler] = _Scale()

    def heal(self, step: int) -> None:
        """Resets all that is not finite, and says so. Call it before the node takes the model in this round."""
        faults = self._heal_tensors()
        cause_is_gone = bool(faults)
        for optimizer, followed in list(self._optimizers.items()):
            faults += self._heal_optimizer(optimizer, followed)
        for scaler, scale in list(self._scales.items()):
            faults += _heal_scale(scaler, scale, cause_is_gone=cause_is_gone)
        self._looks += 1
        if self._looks == 2:  # By now, `changes` knows the frozen parameters that training changes.
            self._sound = {name: self._sound[name] for name in self._tensors() if name in self._sound}
        # Only rank 0 has a log, and another rank's shard may be the only one that was reset.
        if not self._ranks.all(not faults):
            self._last_fault = "; ".join(faults) or "another rank's part of the state had NaN or infinity"
            self._unsound_rounds += step != self._last_unsound
            self._last_unsound = step
            self._warn(Finding("run.state-reset", "note", self._last_fault, _REMEDY))

    def failure(self, rounds: int) -> str | None:
        """Returns cause and remedy if the state was unsound in most of the run's `rounds` so far, and otherwise None.

        Statistics that are put back in each round would never learn anything.
        """
        if self._unsound_rounds <= max(1, rounds / 2):
            return None
        text = f"this site's state was not sound in {self._unsound_rounds} of {rounds} rounds: {self._last_fault}"
        return with_remedy(text, _AGAINST_RESETS)

    def _heal_optimizer(self, optimizer: Optimizer, followed: _Followed) -> Iterator[str]:
        name, is_first = type(optimizer).__name__, followed.scalars_are_finite is None
        unsound = unsound_parameters(optimizer, scalars_are_finite=bool(followed.scalars_are_finite))
        if unsound:
            for parameter in unsound:
                _start_afresh(optimizer, parameter, in_place=followed.needs_its_tensors)
            names: dict[Tensor, str] = {each: key for key, each in self._model.module.named_parameters()}
            listed = _listed(names.get(each, "a parameter") for each in unsound)
            yield f"the state of the optimizer {name} had NaN or infinity for {listed}, and starts afresh there"
        elif is_first:
            followed.scalars_are_finite = not unsound_parameters(optimizer)
        # An optimizer that estimates its own rate keeps that estimate in its groups.
        for group, sound in zip(optimizer.param_groups, followed.groups, strict=False):
            for key, value in sound.items():
                if isinstance(now := group.get(key), float) and not math.isfinite(now):
                    group[key] = value
                    yield f"{key!r} of the optimizer {name} was {now}, and got the value of the last round"
        followed.groups = [*map(_finite_numbers, optimizer.param_groups)]

    def _heal_tensors(self) -> list[str]:
        """Restores each tensor that was finite and is damaged now, and copies the others. Returns what it did."""
        tensors, own, healed, lost = self._tensors(), set(self._model.own), [], []
        now = self._model.snapshot([*tensors.values()])
        for index, (name, tensor) in enumerate(tensors.items()):
            values, sound = now.rows(index, None), self._sound.get(name)
            if is_finite(values):
                self._sound[name] = Snapshot([tensor], [values])
            elif tensor not in own and not is_damaged(values):
                self._sound.pop(name, None)
            elif sound is not None and sound.values[0].shape == values.shape:
                sound.restore([tensor])
                healed.append(name)
            elif name in self._changes.drifting and values.numel() > SMALL_BUFFER:
                lost.append(name)
        return [
            f"{_listed(names)} had NaN or infinity, and {outcome}"
            for names, outcome in ((healed, "got the values of the last round"), (lost, "only a restart resets that"))
            if names
        ]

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
def _start_afresh(optimizer: Optimizer, parameter: Tensor, *, in_place: bool) -> None:
    """Deletes a parameter's state, or sets its moments and its count of steps to zero `in_place`."""
    if not in_place:
        del optimizer.state[parameter]
        return
    state = optimizer.state[parameter]
    for name, entry in state.items():
        if not isinstance(entry, Tensor):
            state[name] = 0 if name == "step" or (isinstance(entry, float) and not math.isfinite(entry)) else entry
        # Other entries may be constants, such as the table of a quantized moment.
        elif name == "step" or entry.shape == parameter.shape or not is_finite(local(entry)):
            entry.zero_()


def _heal_scale(scaler: GradScaler, scale: _Scale, *, cause_is_gone: bool) -> Iterator[str]:
    """Puts a collapsed scale back once it has stopped falling. If it falls again at once, the gradients need that."""
    before, scale.last = scale.last, scaler.get_scale()
    has_settled = scale.last >= before or cause_is_gone
    if has_settled and scale.last * COLLAPSE <= scale.stable > 0:
        scaler.load_state_dict(scaler.state_dict() | {"scale": scale.stable})
        scale.last, scale.stable = math.inf, 0.0
        yield f"the scale of the GradScaler had collapsed after skipped steps, and is {scaler.get_scale():g} again"
    elif scale.last < SCALE_MIN:
        yield "the GradScaler skips every step, since the gradients are not finite at any scale"
    elif has_settled:
        scale.stable = scale.last


def _is_small_and_frozen(parameter: Tensor) -> bool:
    return not parameter.requires_grad and parameter.numel() <= SMALL_BUFFER


def _finite_numbers(group: dict[str, Any]) -> dict[str, float]:
    return {key: value for key, value in group.items() if isinstance(value, float) and math.isfinite(value)}


def _listed(names: Iterable[str]) -> str:
    first, *more = names
    return f"{first} and {len(more)} more" if more else first
