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
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.amp import GradScaler
from torch.optim import SGD, Adagrad, Optimizer

from p2pnode.errors import with_remedy
from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.weights.changes import ChangeDetector
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.training.optimizers.soundness import constructed_state, is_damaged, unsound_parameters
from p2pnode.training.parameters.flat_model import is_finite
from p2pnode.training.parameters.normalisation import running_statistics
from p2pnode.training.parameters.sharded import local
from p2pnode.training.parameters.tensors import SMALL_BUFFER, is_dense, small_buffers

COLLAPSE = 2**10
"""A scale has collapsed if it is this many times smaller than when it was last stable."""

SCALE_MIN = 2.0**-14
"""No sound gradients need a smaller scale, and in float16 they would vanish."""

HARMLESS_ROUNDS = 2
"""A tensor is not finite by design if so many rounds have succeeded with it.

One round would be too few, since damage in a round's last step shows only in the next.
"""

ACCIDENTS_MAX = 3
"""So many unsound rounds never fail a long run, even if they are most of those since a restart."""

_AGAINST_RESETS = "check the data for NaN and extreme values, and lower the learning rate"
_MAY_NEED_RESTART = " (if only its constructor makes that state, the next step fails: start the script again)"
_REMEDY = (
    f"if this recurs, {_AGAINST_RESETS}. Restore any other state that the bad step has reached, such as your own "
    "moving average of the weights"
)


@dataclass(slots=True)
class _Followed:
    """What is known of an optimizer.

    Args:
        groups: the finite numbers of each parameter group at the end of the last round.
        constructed: the state that its constructor has made, if any; see `constructed_state`.
        has_brought_state: whether it had a state before its first step, from its constructor or from a checkpoint.
        scalars_are_finite: False if single numbers of its state are infinite by design; None before its first round.
    """

    groups: list[dict[str, float]]
    constructed: dict[Tensor, dict[str, Any]]
    has_brought_state: bool
    scalars_are_finite: bool | None = None


@dataclass(slots=True)
class _Scale:
    """The past of a scaler.

    Args:
        first, last: its scale at the end of the first round and of the last one. The latter is None after a reset.
        stable: the highest scale at the end of a round in which it has not fallen; 0 if there is none.
        is_on_trial: whether the scale was put back, and has fallen in each round since.
        steps: the steps that it was asked for in this round.
    """

    first: float = 0.0
    last: float | None = None
    stable: float = 0.0
    is_on_trial: bool = False
    steps: int = 0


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
        """The last values of each tensor that were finite, or infinite by design, by its name."""
        if not is_finite(running_statistics(model.norm_layers)):  # An earlier release may have saved them so.
            for layer in model.norm_layers:
                layer.reset_running_stats()
            text = "the checkpoint's running statistics had NaN or infinity, and start afresh"
            warn(Finding("run.state-reset", "note", text, _REMEDY))
        self._small = {name for name, each in model.module.named_parameters() if _is_small_and_frozen(each)}
        self._small |= (buffers := set(small_buffers(model.module)))
        self._looks, self._harmless = 0, Counter({(name, False): HARMLESS_ROUNDS for name in self._tensors()})
        """How many rounds have succeeded while a tensor was not finite, by its name and by whether it had NaN."""
        self._heal_tensors()
        self._small = buffers

    def follow(self, optimizer: Optimizer) -> None:
        """Notes an optimizer of the model that is about to step."""
        if optimizer not in self._optimizers:
            groups = [*map(_finite_numbers, optimizer.param_groups)]
            self._optimizers[optimizer] = _Followed(groups, constructed_state(optimizer), any(optimizer.state.values()))

    def follow_scaler(self, scaler: GradScaler) -> None:
        """Notes a scaler that steps an optimizer of the model."""
        if scaler.is_enabled():
            self._scales.setdefault(scaler, _Scale()).steps += 1

    def heal(self, step: int) -> None:
        """Resets all that is not finite, and says so. Call it before the node takes the model in this round."""
        scales = [(scaler, scale, scaler.get_scale()) for scaler, scale in list(self._scales.items())]
        faults = [text for each in list(self._optimizers.items()) for text in self._heal_optimizer(*each)]
        has_skipped = any(scale.last is not None and (now < scale.last or not now) for _, scale, now in scales)
        has_failed = bool(faults) or any(_has_skipped_all(*each) for each in scales)
        faults = (of_tensors := self._heal_tensors(has_failed=has_failed, has_skipped=has_skipped)) + faults
        for scaler, scale, now in scales:
            faults += _heal_scale(scaler, scale, now, cause_is_gone=bool(of_tensors))
        self._looks += 1
        if self._looks == 2:  # By now, `changes` knows the frozen parameters that training changes.
            self._sound = {name: self._sound[name] for name in self._tensors() if name in self._sound}
        # Only rank 0 has a log, and another rank's shard may be the only one that was reset.
        if not self._ranks.all(not faults):
            self._last_fault = "; ".join(faults) or "another rank's part of the state had NaN or infinity"
            self._unsound_rounds += step != self._last_unsound
            self._last_unsound = step
            self._warn(Finding("run.state-reset", "note", self._last_fault, _REMEDY))

    def failure(self, rounds: int, of_run: int) -> str | None:
        """Returns cause and remedy if the state was unsound in most of this process's `rounds`, and otherwise None.

        Statistics that are put back in each round would never learn anything. `of_run` also counts earlier rounds.
        """
        if self._unsound_rounds <= max(1, rounds / 2, min(ACCIDENTS_MAX, of_run / 2)):
            return None
        text = f"this site's state was not sound in {self._unsound_rounds} of {rounds} rounds: {self._last_fault}"
        return with_remedy(text, _AGAINST_RESETS)

    def _heal_optimizer(self, optimizer: Optimizer, followed: _Followed) -> Iterator[str]:
        name, is_first = type(optimizer).__name__, followed.scalars_are_finite is None
        unsound = unsound_parameters(optimizer, scalars_are_finite=bool(followed.scalars_are_finite))
        if unsound:
            for parameter in unsound:
                _start_afresh(optimizer, parameter, followed.constructed.get(parameter))
            names: dict[Tensor, str] = {each: key for key, each in self._model.module.named_parameters()}
            listed = _listed(names.get(each, "a parameter") for each in unsound)
            text = f"the state of the optimizer {name} had NaN or infinity for {listed}, and starts afresh there"
            is_of_torch = type(optimizer).__module__.startswith("torch.optim.")
            yield text + _MAY_NEED_RESTART * (followed.has_brought_state and not (followed.constructed or is_of_torch))
        elif is_first:
            followed.scalars_are_finite = not unsound_parameters(optimizer)
        # An optimizer that estimates its own rate keeps that estimate in its groups.
        for group, sound in zip(optimizer.param_groups, followed.groups, strict=False):
            for key, value in sound.items():
                if isinstance(now := group.get(key), float) and not math.isfinite(now):
                    group[key] = value
                    yield f"{key!r} of the optimizer {name} was {now}, and got the value of the last round"
        followed.groups = [*map(_finite_numbers, optimizer.param_groups)]

    def _heal_tensors(self, *, has_failed: bool = False, has_skipped: bool = False) -> list[str]:
        """Restores each tensor that an accident has damaged, and copies the sound ones. Returns what it did.

        A buffer may be infinite or NaN by design, as a mask is that its first pass fills. So other tensors than
        statistics and personal layers count as damaged only in a round that has failed. A scaler also skips sound
        steps now and then. So a round in which it `has_skipped` some counts only against NaN and +∞, which no mask has.
        """
        tensors, own = self._tensors(), set(self._model.own)
        if not tensors:
            return []
        now, unsound = self._model.snapshot([*tensors.values()]), {}
        for index, (name, tensor) in enumerate(tensors.items()):
            if is_finite(values := now.rows(index, None)):
                del self._harmless[name, False]
            elif self._harmless[name, False] < HARMLESS_ROUNDS or values.isnan().any():
                unsound[name] = values
                continue
            self._sound[name] = Snapshot([tensor], [values])
            del self._harmless[name, True]
        suspects = [name for name in unsound if name in self._sound or name in self._changes.drifting]
        has_failed |= any(tensors[name] in own for name in suspects)
        has_failed |= bool(suspects) and not all(is_finite(local(each)) for each in self._model.exchanged)
        healed, lost = [], []
        for name in suspects:
            sound, values = self._sound.get(name), unsound[name]
            has_nan, may_be_mask = bool(values.isnan().any()), tensors[name] not in own and not is_damaged(values)
            if may_be_mask and not self._looks:  # The first pass has filled it.
                self._harmless[name, has_nan] = HARMLESS_ROUNDS
            elif not has_failed and (may_be_mask or not has_skipped):
                self._harmless[name, has_nan] += 1
                if has_nan and sound is not None and self._harmless[name, has_nan] == HARMLESS_ROUNDS:
                    self._warn(_left_with_nan(name))
            elif self._harmless[name, has_nan] >= HARMLESS_ROUNDS:
                continue
            elif sound is not None and sound.values[0].shape == values.shape:
                sound.restore([tensors[name]])
                healed.append(name)
            else:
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
def _start_afresh(optimizer: Optimizer, parameter: Tensor, first: Mapping[str, Any] | None) -> None:
    """Gives a parameter the `first` state that the optimizer's constructor has made, or else deletes its state.

    Most optimizers make a missing state in their next step. The Adagrad of an older torch does not, and a fused SGD
    only if all states are missing. A CUDA graph goes on writing to the tensors that it has captured. These get zeros.
    """
    state = optimizer.state[parameter]
    is_fused_sgd = isinstance(optimizer, SGD) and any(group.get("fused") for group in optimizer.param_groups)
    if first is None and (is_fused_sgd or isinstance(optimizer, Adagrad) or optimizer.defaults.get("capturable")):
        first = {name: float(name == "mu_product") for name in state}  # Only NAdam has a product.
    if first is None:
        del optimizer.state[parameter]
        return
    for name, entry in list(state.items()):
        if name not in first:
            del state[name]
        else:
            state[name] = entry.fill_(first[name]) if isinstance(entry, Tensor) else first[name]


def _left_with_nan(name: str) -> Finding:
    text = f"{name} has got NaN. Training does not fail with it, so the node has not reset it"
    remedy = "if your validation reads it, restore it yourself, and check each batch before the model sees it"
    return Finding("run.state-reset", "note", text, remedy)


def _has_skipped_all(scaler: GradScaler, scale: _Scale, now: float) -> bool:
    """Returns whether the scale has fallen in each step of this round. That is unknown without its `last` value."""
    return scale.last is not None and scale.steps > 0 and now <= scale.last * scaler.get_backoff_factor() ** scale.steps


def _heal_scale(scaler: GradScaler, scale: _Scale, now: float, *, cause_is_gone: bool) -> Iterator[str]:
    """Puts a collapsed scale back once steps succeed again. If it then falls at once, the gradients need that."""
    before, steps = math.inf if scale.last is None else scale.last, scale.steps
    scale.last, scale.steps, scale.first = now, 0, scale.first or now
    has_settled, is_useless = now >= before or cause_is_gone, now < SCALE_MIN
    skips_all = now <= before * scaler.get_backoff_factor() ** steps and not has_settled
    highest = scale.stable or (scale.first if is_useless else 0.0)
    has_collapsed = now * COLLAPSE <= highest > 0
    if has_collapsed and ((has_settled and not scale.is_on_trial) or (is_useless and not skips_all)):
        scaler.load_state_dict(scaler.state_dict() | {"scale": highest})
        scale.last, scale.stable, scale.is_on_trial = None, highest, True
        yield f"the scale of the GradScaler had collapsed after skipped steps, and is {highest:g} again"
    elif is_useless and (skips_all or not now):
        yield "the GradScaler skips every step, since the gradients are not finite at any scale"
    elif has_settled:
        scale.stable, scale.is_on_trial = now if has_collapsed else max(scale.stable, now), False


def _is_small_and_frozen(parameter: Tensor) -> bool:
    return not parameter.requires_grad and parameter.numel() <= SMALL_BUFFER


def _finite_numbers(group: dict[str, Any]) -> dict[str, float]:
    return {key: value for key, value in group.items() if isinstance(value, float) and math.isfinite(value)}


def _listed(names: Iterable[str]) -> str:
    first, *more = names
    return f"{first} and {len(more)} more" if more else first
