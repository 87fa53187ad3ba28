"""Recognises a validation that the script has not declared, and shows it and its checkpoint the common model.

A site's own weights fit its data better than the network's model does, so its best checkpoint would be a local one.
A validation is a pass without gradients, from a place that makes one at most twice in a round. It gets the common model
only if the model will surely have its own weights back for training: see `ValidationDetector._obstacle`.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from inspect import getattr_static, getfile
from threading import get_ident
from traceback import walk_stack
from typing import Any

import torch
from torch import Tensor, nn
from torch.compiler import is_compiling

from p2pnode.errors import with_remedy
from p2pnode.extensions.user_code import script_line
from p2pnode.findings import Finding
from p2pnode.loop import hooks
from p2pnode.loop.site import Backend
from p2pnode.loop.weights.live_model import LiveModel, marks_of
from p2pnode.loop.weights.swapping import WeightSwapper
from p2pnode.training.parameters.sharded import local

Place = tuple[tuple[str, int], ...]

_PLACES_MAX = 2**10

_OPTIMIZER, _TRACER = getfile(torch.optim.Optimizer), getfile(torch.jit.TracerWarning)


class ValidationDetector:
    """Follows the passes and the calls of `state_dict` that the training thread makes with the model itself.

    Args:
        guesses: `show_common` of `attach`.
    """

    def __init__(self, model: LiveModel, swapper: WeightSwapper, backend: Backend, *, guesses: bool) -> None:
        self._model, self._swapper, self._warn, self._note = model, swapper, backend.warn, backend.note
        self._guesses, self.local_steps = guesses, 1
        exchanged = set(model.exchanged)
        self._layers = {
            layer: next((vars(each)["_parameters"], name, own) for each, name, own in _owned(layer) if own in exchanged)
            for layer in (*model.wrappers, *_entries(model.module))
            if not exchanged.isdisjoint(layer.parameters()) and not isinstance(layer, torch.jit.ScriptModule)
        }
        """With one parameter of each, and its place. `functional_call` puts another tensor there, as FSDP2 does."""
        trainable = [each for each in model.exchanged if each.requires_grad and each.numel()] or model.exchanged
        self._probe = max(reversed(trainable), key=lambda each: each.ndim > 1)
        self._spaced = torch.empty(0)
        self._after_step: Tensor | list[float] = []
        self._thread, self._steps, self._watched = get_ident(), 0, -1
        self._places: dict[Place, tuple[int, bool]] = {}
        self._unvalidated: set[Place] = set()
        self._called: set[nn.Module] = set()
        self._followed: set[nn.Module] = set()
        """The layers that training has called plainly since the last step, and in the round's steps before it."""
        self._functional = self._loads = self._has_modes = False
        self._in_pass: Callable[[], None] | None = None
        """During a pass of the common model, removes the hook after it."""
        self._gradient: object = None
        self._validated = ""
        self._told = set[str]()

    @contextmanager
    def following(self, *, explicit: bool = False) -> Iterator[None]:
        """The layers have hooks for the whole block. Without guesses, only for an `explicit` look."""
        needed = explicit != self._guesses and not self._swapper.held
        before = {"forward": self._before_pass, "state_dict": self._before_saving, "load_state_dict": self._loading}
        with hooks.on_layers(self._layers if needed else (), before):  # type: ignore[arg-type]
            try:
                yield
            finally:
                self._end_pass()

    def note_step(self, steps: int = 1) -> None:
        """Training has given the model its present weights, by a step, or by the progress that overlap adds."""
        if steps:
            if self._called and not self._swapper.at_outcome:
                self._called |= self._followed  # the heads of several tasks take turns
            self._followed, self._called, self._functional = set() if self._functional else self._called, set(), False
        self._steps, self._thread, self._gradient = self._steps + steps, get_ident(), None
        self._swapper.at_outcome, self._validated = False, ""
        if self._guesses:  # by the cheapest way
            self._after_step = spaced.tolist() if (spaced := self._sample()).is_cpu else spaced.clone()

    def averaging(self, source: nn.Module) -> AbstractContextManager[None]:
        """Surrounds an update of torch's `AveragedModel` from this module."""
        if not self._is_guessed(source) or self._swapper.at_outcome:
            return nullcontext()
        if not self._is_rare(_place()) or self._is_replaced() or self._model.shards:
            return self._swapper.holding(None)
        return self._swapper.holding(self._tell("averages the weights"))

    def _before_pass(self, layer: nn.Module, _: object) -> None:
        if is_compiling() or get_ident() != self._thread or layer not in self._layers:
            return
        swapper, (parameters, name, own) = self._swapper, self._layers[layer]
        foreign = not self._model.shards and (name not in parameters or parameters[name] is not own)
        if swapper.held or self._in_pass or not self._guesses or (swapper.shown is not None and torch.jit.is_tracing()):
            pass
        elif foreign or hooks.in_transform():
            self._functional |= torch.is_grad_enabled()
            swapper.hide()
        elif torch.is_grad_enabled():
            self._called.add(layer)
            self._gradient = self._gradient_now()
            if swapper.shown is None:
                return
            swapper.hide()
        else:
            self._before_pass_without_gradients(layer)
        if swapper.shown is not None and not self._in_pass and not torch.jit.is_tracing() and not hooks.in_transform():
            self._watch_pass(layer)

    def _before_pass_without_gradients(self, layer: nn.Module) -> None:
        """A pass without gradients. The outermost layer decides for those inside, which have the same place."""
        if _TRACER in dict(place := _place()):  # a trace and its check need the same weights
            return
        if place not in self._places or self._places[place][0] != self._steps:
            trains = layer.training and (self._has_modes or any(map(_differs_in_training, layer.modules())))
            rare = self._is_rare(place) and not trains
            self._places[place], self._has_modes = (self._steps, rare), self._has_modes or (rare and not layer.training)
            self._validated = script_line() if rare or not layer.training else self._validated
        if not self._places[place][1] or self._swapper.passes_write:
            self._swapper.hide()
        elif not self._swapper.common and not self._is_replaced() and not self._obstacle(place):
            self._swapper.show(self._tell("validates"))

    def _watch_pass(self, layer: nn.Module) -> None:
        """A pass that writes weights belongs to training. Unless the script chose its weights, it is repeated."""

        def after(arguments: Any, keywords: Any, output: object) -> object:  # noqa: ANN401
            self._end_pass()
            if self._swapper.shown is None or marks() == before:
                return output
            self._swapper.passes_write = True
            if self._swapper.held:
                return output
            self._swapper.hide()
            return layer.forward(*arguments, **keywords)

        marks = partial(marks_of, self._model.exchanged, values=self._watched != self._steps)
        before, self._watched, self._in_pass = marks(), self._steps, hooks.after_this_pass(layer, after)

    def _end_pass(self) -> None:
        if self._in_pass is not None:
            self._in_pass()
            self._in_pass = None

    def _before_saving(self, layer: nn.Module, _: str, keep_vars: bool) -> None:
        if keep_vars or not self._is_guessed(layer):
            return
        rare, swapper, entry = self._is_rare(place := _place()), self._swapper, self._model.entry
        if not self._validated or (place in self._unvalidated and (self._loads or not rare)):
            self._unvalidated.add(place)  # it reads for training, as a moving average or Reptile does
            swapper.hide()
            if rare and not swapper.common and self._is_first("reads"):
                remedy = (
                    "none if training uses them. For a checkpoint of the common model, save after a validation, or "
                    f"inside `with {entry.network}.common_model():`"
                )
                self._note(with_remedy(f"{script_line()} reads this site's own weights", remedy))
        elif not swapper.common and not self._is_replaced():
            if not (obstacle := self._obstacle(place)):
                swapper.show(script_line())
            cause = obstacle or ("its passes write weights" if swapper.passes_write else "it comes too often")
            if self._is_first("own"):
                saved = "those" if obstacle else "the common model; show_common=False turns that off"
                text = (
                    f"{self._validated} validates this site's own weights, since {cause}. {script_line()} then saves "
                    f"{saved}"
                )
                remedy = (
                    f"give {entry.name} evaluate=, or validate and save inside `with {entry.network}.common_model():`"
                )
                self._warn(Finding("attach.validates-own-weights", "note", text, remedy))

    def _loading(self, *_: object) -> None:
        self._loads = True

    def _obstacle(self, place: Place) -> str | None:
        """Why training might compute with the common weights, if the model took them now."""
        if self._model.shards:  # ranks that guessed differently would compute with a mixture
            return "the model is sharded"
        if (outcome := self._swapper.outcome) is None:
            return "the node does not run"
        followed = {each for layer in self._followed for each in layer.parameters()}
        if not all(outcome.matches(index) for index, each in enumerate(outcome.tensors) if each not in followed):
            return "training uses weights outside the layers' calls, as torch.func, torch.compile and DataParallel do"
        if _OPTIMIZER in dict(place):
            return "an optimizer is in its step"
        if self._gradient is not None and (self._probe.grad is None or self._gradient == self._gradient_now()):
            return "a backward pass may follow"
        return None

    def _gradient_now(self) -> object:
        return () if (gradient := self._probe.grad) is None else (id(gradient), gradient._version)

    def _is_guessed(self, layer: nn.Module) -> bool:
        ours = layer in self._layers and get_ident() == self._thread
        return ours and self._guesses and not self._swapper.held and not hooks.in_transform()

    def _is_replaced(self) -> bool:
        """Whether most weights are others than after the last step, as with a checkpoint or an average swapped in."""
        if self._swapper.shown is not None:
            return False
        now = self._sample().cpu()
        before = torch.as_tensor(self._after_step, dtype=now.dtype, device="cpu")
        return now.shape != before.shape or int(((now != before) & (now != 0)).sum()) > len(now) / 2

    def _sample(self) -> Tensor:
        """A view of some weights. Each step copies it, so it is kept."""
        probe = local(self._probe) if self._model.shards else self._probe
        if self._spaced.data_ptr() != probe.data_ptr():
            self._spaced = probe.detach().reshape(-1)[:: probe.numel() // 16 | 1]
        return self._spaced

    def _is_rare(self, place: Place) -> bool:
        """Whether half a round has passed since this place last looked."""
        last, rare = self._places.get(place, (0, False))
        if len(self._places) > _PLACES_MAX:
            self._places, self._unvalidated = {}, set()
        if last != self._steps:
            self._places[place] = self._steps, (rare := self._steps - last >= max(2, self.local_steps / 2))
        return rare

    def _tell(self, action: str) -> str:
        line = script_line()
        if self._is_first(action):
            text = f"{line} {action} during a round, so it gets the last round's common model"
            remedy = f"none, unless training uses the result. Then give {self._model.entry.name} show_common=False"
            self._note(with_remedy(text, remedy))
        return line

    def _is_first(self, kind: str) -> bool:
        """Return True the first time that this is called for a kind of message, so that each kind appears once."""
        first = kind not in self._told
        self._told.add(kind)
        return first


def _place() -> Place:
    """The calls that have led to the outermost call of a module."""
    frames = [(frame.f_code.co_filename, line) for frame, line in walk_stack(sys._getframe())]
    inside = [index for index, (file, _) in enumerate(frames) if file in (nn.modules.module.__file__, hooks.__file__)]
    return tuple(frames[max(inside, default=0) + 1 :])


def _differs_in_training(layer: nn.Module) -> bool:
    """Whether a pass draws noise, or may update statistics. A validation would have switched that off."""
    drops = isinstance(layer, nn.modules.dropout._DropoutNd) and layer.p > 0
    return layer.training and (drops or any(each.is_floating_point() for each in layer.buffers(recurse=False)))


def _owned(layer: nn.Module) -> Iterator[tuple[nn.Module, str, nn.Parameter]]:
    return ((each, *named) for each in layer.modules() for named in each.named_parameters(recurse=False))


def _entries(module: nn.Module, *, outermost: bool = True) -> Iterator[nn.Module]:
    """The layers that a script calls. Hooks on all layers would cost time, and turn off torch's fused ones."""
    yield module
    holder = getattr_static(module, "forward", None) is nn.Module.forward
    if holder or (outermost and not type(module).__module__.startswith("torch.nn.")):
        for child in module.children():
            yield from _entries(child, outermost=False)


Looks = ValidationDetector  # its name in earlier releases
