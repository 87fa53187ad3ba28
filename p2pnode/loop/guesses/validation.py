"""Recognises a validation that the script has not declared, and gives it and its checkpoint the network's common model.

A site's own weights fit its data better than the common model does, so its best checkpoint would otherwise be a local
one. A forward pass counts as a validation if it runs without gradients, from a place in the script that makes such
passes at most twice in a round. It gets the common model only if the model will surely have its own weights back for
training: see `ValidationDetector._obstacle`.

Only the thread that took the last optimizer step gets the common model by a guess. A pass with gradients gets the own
weights back in any thread. Other calls of other threads are ignored, until the stepping thread has ended: any thread
may then be the one that continues the loop.
"""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from inspect import getattr_static, getfile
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
from p2pnode.loop.weights.live_model import LiveModel, marks_of, spaced
from p2pnode.loop.weights.swapping import WeightSwapper
from p2pnode.training.parameters.sharded import local

Place = tuple[tuple[str, int], ...]
"""A place in a script is the call stack that leads to it, as pairs of a file name and a line number."""

_PLACES_MAX = 2**10
"""The detector remembers at most about this many places in the script. Beyond that, it forgets all of them."""

_OPTIMIZER, _TRACER = getfile(torch.optim.Optimizer), getfile(torch.jit.TracerWarning)


class ValidationDetector:
    """Guesses when a script validates or saves its model, and swaps in the network's common weights for that time.

    Hooks tell it of the forward passes and the calls of `state_dict` that the script makes with the model itself,
    and not with a copy.

    Args:
        model: The passes of this model are followed.
        swapper: It swaps the weights.
        backend: It takes the notes and warnings about the guesses.
        guesses: This is the argument `show_common` of `attach`. If it is False, nothing is guessed.
    """

    def __init__(self, model: LiveModel, swapper: WeightSwapper, backend: Backend, *, guesses: bool) -> None:
        self._model, self._swapper, self._warn, self._note = model, swapper, backend.warn, backend.note
        self._guesses, self.local_steps = guesses, 1
        exchanged = set(model.exchanged)
        self._layers = {
            layer: next((vars(each)["_parameters"], name, own) for each, name, own in _owned(layer) if own in exchanged)
            for layer in (*model.wrappers, *_entries(model.module))
            if not exchanged.isdisjoint(nn.Module.parameters(layer)) and not isinstance(layer, torch.jit.ScriptModule)
        }
        """This maps each hooked layer to one of its parameters, with the dictionary and the name that hold it.

        Another tensor in that place reveals `functional_call`. FSDP2 also puts another tensor there.
        """
        trainable = [each for each in model.exchanged if each.requires_grad and each.numel()] or model.exchanged
        self._probe = max(reversed(trainable), key=lambda each: each.ndim > 1)
        self._spaced = torch.empty(0, device="cpu")
        self._after_step: Tensor | list[float] = []
        self._thread, self._steps, self._watched = threading.current_thread(), 0, -1
        self._places: dict[Place, tuple[int, bool]] = {}
        self._unvalidated: set[Place] = set()
        self._called: set[nn.Module] = set()
        self._followed: set[nn.Module] = set()
        """This set holds the layers that training called directly in the round's completed steps.

        `_called` holds those that it has called since the last step.
        """
        self._functional = self._loads = self._has_modes = False
        self._in_pass: Callable[[], None] | None = None
        """During a pass with the common weights, this function removes the hook that runs after that pass."""
        self._pass_thread = self._thread
        self._gradient: object = None
        self._validated = ""
        self._told = set[str]()

    @contextmanager
    def following(self, *, explicit: bool = False) -> Iterator[None]:
        """Installs the hooks that follow the model's passes and checkpoints, for the time of this context.

        If guessing is on, the call for the whole with block installs them. If it is off, only an `explicit` call does,
        which the script makes through `common_model()`.
        """
        needed = explicit != self._guesses and not self._swapper.held
        before = {"forward": self._before_pass, "state_dict": self._before_saving, "load_state_dict": self._loading}
        with hooks.on_layers(self._layers if needed else (), before):  # type: ignore[arg-type]
            try:
                yield
            finally:
                self._end_pass()

    def note_step(self, steps: int = 1) -> None:
        """Records that training has just changed the model's weights, so that they are the site's own again.

        Args:
            steps: This is 1 after an optimizer step. It is 0 after the node has added back the steps that the loop took
                during an exchange.
        """
        if steps:
            if self._called and not self._swapper.at_outcome:
                # The round's earlier layers stay, since the heads of several tasks may take turns.
                self._called |= self._followed
            self._followed, self._called, self._functional = set() if self._functional else self._called, set(), False
        self._steps, self._gradient = self._steps + steps, None
        # An optimizer may step inside the backward pass.
        self._thread = self._thread if hooks.in_thread_of_gpu() else threading.current_thread()
        self._swapper.at_outcome, self._validated = False, ""
        # Every step copies the sample, so this takes the cheapest way for its device.
        if self._guesses:
            self._after_step = sample.tolist() if (sample := self._sample()).is_cpu else sample.clone()

    def averaging(self, source: nn.Module) -> AbstractContextManager[None]:
        """Returns the context in which torch's `AveragedModel` reads the weights of the module `source`.

        An average that is updated at most twice in a round gets the network's common weights. A more frequent one gets
        the site's own.
        """
        if not self._is_guessed(source) or self._swapper.at_outcome:
            return nullcontext()
        rare = hooks.acts_for(self._thread) and self._is_rare(_place())
        if not rare or self._is_replaced() or self._model.shards:
            return self._swapper.holding(None)
        return self._swapper.holding(self._tell("averages the weights"))

    def _before_pass(self, layer: nn.Module, _: object) -> None:
        if not is_compiling() and layer in self._layers and (torch.is_grad_enabled() or self._may_be_loop()):
            with self._swapper.lock:
                self._choose_for_pass(layer)

    def _choose_for_pass(self, layer: nn.Module) -> None:
        """Chooses the weights for a layer's forward pass: the site's own for training, and the common ones for a
        validation.
        """
        swapper, (parameters, name, own) = self._swapper, self._layers[layer]
        foreign = not self._model.shards and (name not in parameters or parameters[name] is not own)
        inside = self._in_pass and self._pass_thread is threading.current_thread()
        if swapper.held or inside or not self._guesses or (swapper.shown is not None and torch.jit.is_tracing()):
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
        """Decides whether a forward pass without gradients is a validation, and gives it the common weights if that is
        safe.

        The outermost layer decides for the layers inside it, since they are called from the same place in the script.
        """
        # A TorchScript trace and its check need the same weights.
        if _TRACER in dict(place := _place()):
            return
        if place not in self._places or self._places[place][0] != self._steps:
            trains = layer.training and (self._has_modes or any(map(_differs_in_training, nn.Module.modules(layer))))
            rare = self._is_rare(place) and not trains
            self._places[place], self._has_modes = (self._steps, rare), self._has_modes or (rare and not layer.training)
            self._validated = script_line() if rare or not layer.training else self._validated
        if not self._places[place][1] or self._swapper.passes_write:
            self._swapper.hide()
        elif not self._swapper.common and not self._is_replaced() and not self._obstacle(place):
            self._swapper.show(self._tell("validates"))

    def _watch_pass(self, layer: nn.Module) -> None:
        """Checks whether the coming forward pass writes to the common weights, which shows that it belongs to training.

        Such a pass is repeated with the site's own weights, unless the script has chosen the weights itself.
        """

        def after(arguments: Any, keywords: Any, output: object) -> object:  # noqa: ANN401
            self._end_pass()
            if self._swapper.shown is None or marks() == before:
                return output
            self._swapper.passes_write = True
            if self._swapper.held:
                return output
            self._swapper.hide()
            return layer.forward(*arguments, **keywords)

        self._pass_thread = threading.current_thread()
        marks = partial(marks_of, self._model.exchanged, values=self._watched != self._steps)
        before, self._watched, self._in_pass = marks(), self._steps, hooks.after_this_pass(layer, after)

    def _end_pass(self) -> None:
        if self._in_pass is not None:
            self._in_pass()
            self._in_pass = None

    def _before_saving(self, layer: nn.Module, _: str, keep_vars: bool) -> None:
        with self._swapper.lock:
            if not keep_vars and self._is_guessed(layer):
                self._choose_for_saving()

    def _choose_for_saving(self) -> None:
        """Chooses the weights for a call of `state_dict`: the common ones if it follows a validation, and else the
        site's own.
        """
        rare, swapper, entry = self._is_rare(place := _place()), self._swapper, self._model.entry
        if not self._validated or (place in self._unvalidated and (self._loads or not rare)):
            # This place reads the weights for training, as a moving average or Reptile does.
            self._unvalidated.add(place)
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
        """Records that the script has called `load_state_dict`, so that it may also read weights in order to train with
        them.
        """
        self._loads = True

    def _obstacle(self, place: Place) -> str | None:
        """Returns the reason why the model must not take the common weights now, or None if a swap is safe.

        A swap is unsafe if training might compute with the common weights before a hook can swap them back. The reason
        is worded for a warning.
        """
        # Ranks that guessed differently would compute with a mixture of own and common shards.
        if self._model.shards:
            return "the model is sharded"
        if not hooks.acts_for(self._thread):
            return "another thread takes the optimizer's steps"
        if (outcome := self._swapper.outcome) is None:
            return "the node does not run"
        followed = {each for layer in self._followed for each in nn.Module.parameters(layer)}
        if not outcome.matches(*(index for index, each in enumerate(outcome.tensors) if each not in followed)):
            return "training uses weights outside the layers' calls, as torch.func, torch.compile and DataParallel do"
        if _OPTIMIZER in dict(place):
            return "an optimizer is in its step"
        if self._gradient is not None and (self._probe.grad is None or self._gradient == self._gradient_now()):
            return "a backward pass may follow"
        return None

    def _gradient_now(self) -> object:
        """Returns a value that changes when one sampled parameter's gradient is written, which reveals a backward
        pass.
        """
        return () if (gradient := self._probe.grad) is None else (id(gradient), gradient._version)

    def _is_guessed(self, layer: nn.Module) -> bool:
        """Returns True if a guess may choose the weights for this layer's present call.

        Guessing must be on, the call must come from the loop and outside `torch.func`, and nobody may have fixed the
        weights.
        """
        ours = layer in self._layers and self._may_be_loop()
        return ours and self._guesses and not self._swapper.held and not hooks.in_transform()

    def _may_be_loop(self) -> bool:
        """Returns True in the thread that took the last optimizer step, and in any thread once that one has ended."""
        return hooks.acts_for(self._thread) or self._thread not in threading.enumerate()

    def _is_replaced(self) -> bool:
        """Returns True if the script has replaced most weights since its last optimizer step, judged by a small sample.

        That happens when it loads a checkpoint, or swaps in an average. Weights that it has set to zero do not count.
        """
        if self._swapper.shown is not None:
            return False
        now = self._sample().cpu()
        before = torch.as_tensor(self._after_step, dtype=now.dtype, device="cpu")
        return now.shape != before.shape or int(((now != before) & (now != 0)).sum()) > len(now) / 2

    def _sample(self) -> Tensor:
        """Returns a view of a few evenly spaced numbers of one parameter. The view is cached, since each step reads
        it.
        """
        probe = local(self._probe) if self._model.shards else self._probe
        if self._spaced.data_ptr() != probe.data_ptr():
            self._spaced = spaced(probe, 16)
        return self._spaced

    def _is_rare(self, place: Place) -> bool:
        """Records that this place in the script uses the model now, and returns True if it does so rarely.

        A use is rare if at least half a round, and at least two optimizer steps, have passed since the place's last
        use.
        """
        last, rare = self._places.get(place, (0, False))
        if len(self._places) > _PLACES_MAX:
            self._places, self._unvalidated = {}, set()
        if last != self._steps:
            self._places[place] = self._steps, (rare := self._steps - last >= max(2, self.local_steps / 2))
        return rare

    def _tell(self, action: str) -> str:
        """Notes that the script gets the common model for this action, once for each action, and returns the script's
        line.
        """
        line = script_line()
        if self._is_first(action):
            text = f"{line} {action} during a round, so it gets the last round's common model"
            remedy = f"none, unless training uses the result. Then give {self._model.entry.name} show_common=False"
            self._note(with_remedy(text, remedy))
        return line

    def _is_first(self, kind: str) -> bool:
        """Returns True the first time that it is called for a kind of message, so that each kind appears only once."""
        first = kind not in self._told
        self._told.add(kind)
        return first


def _place() -> Place:
    """Returns the call stack that has led to the outermost call of a torch module, which identifies a place in the
    script.
    """
    frames = [(frame.f_code.co_filename, line) for frame, line in walk_stack(sys._getframe())]
    inside = [index for index, (file, _) in enumerate(frames) if file in (nn.modules.module.__file__, hooks.__file__)]
    return tuple(frames[max(inside, default=0) + 1 :])


def _differs_in_training(layer: nn.Module) -> bool:
    """Returns True if this layer is in training mode, and so applies dropout or may update running statistics.

    A validation would have switched that mode off.
    """
    drops = isinstance(layer, nn.modules.dropout._DropoutNd) and layer.p > 0
    return layer.training and (
        drops or any(each.is_floating_point() for each in nn.Module.buffers(layer, recurse=False))
    )


def _owned(layer: nn.Module) -> Iterator[tuple[nn.Module, str, nn.Parameter]]:
    """Yields each parameter of a layer and its sublayers, as the module that owns it, its name there, and the
    parameter.
    """
    return ((each, *named) for each in nn.Module.modules(layer) for named in each.named_parameters(recurse=False))


def _entries(module: nn.Module, *, outermost: bool = True) -> Iterator[nn.Module]:
    """Yields the module and those of its layers that a script may call directly, which are the ones that get hooks.

    These are the children of a user's outermost module, and of containers that have no `forward`. Hooks on all layers
    would cost time, and would turn off torch's fused layers.
    """
    yield module
    holder = getattr_static(module, "forward", None) is nn.Module.forward
    if holder or (outermost and not type(module).__module__.startswith("torch.nn.")):
        for child in nn.Module.children(module):
            yield from _entries(child, outermost=False)
