"""Shows a script the common model whenever it validates or saves, although a round is under way.

Between two exchanges the weights are this site's own, and fit its data better than the network's model does. A script
that kept its best checkpoint would keep such a local model. So the model takes the last round's outcome for a pass
without gradients, for `state_dict()` and for torch's `AveragedModel`. It gets its own weights back before it trains on.

What happens more than twice in a round is part of training: pseudo-labels, a moving average, a GAN's samples. It sees
the site's own weights. Each layer and mode is judged by itself, so validation beside such passes is still recognised.
"""

import math
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, wraps
from inspect import getattr_static
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from p2pnode.loop.live_model import LiveModel

_SAMPLED = 5
"""Parameters by which the view tells whether the script has loaded other weights."""

TOO_OFTEN = (
    "the script validates more than twice in a round, so it scores this site's own weights, but saves the network's. "
    "Remedy: validate less often, give the network fewer --local-steps, or validate inside `with "
    "network.common_model():`"
)


class View:
    """Exchanges a model's weights for the common ones, and back. Only the loop's thread may call it.

    It keeps one copy of the exchanged parameters on the CPU, and a second while it shows that.

    Args:
        shows: False leaves the model alone, and keeps no copy.

    Attributes:
        local_steps: of the present round.
    """

    def __init__(self, model: LiveModel, warn: Callable[[str], None], *, shows: bool = True) -> None:
        self._model, self._warn, self._shows = model, warn, shows
        self.local_steps = 1
        self._own: list[Tensor] | None = None
        self._steps = self._held = 0
        self._at_outcome = True
        self._seen: dict[Hashable, int] = {}
        self._scored_own = False
        self._after_step: list[Tensor] = []
        self._sampled: list[nn.Parameter] = []
        self._graph_thread: int | None = None
        """The thread that has made a pass with gradients since the last step."""

    @property
    def common(self) -> bool:
        """Whether the model has the common weights now."""
        return self._at_outcome or self._own is not None

    def note_step(self) -> None:
        """An optimizer has stepped."""
        self._steps += 1
        self.note_own()

    def note_own(self) -> None:
        """Training has given the model its present weights."""
        self.hide()
        self._at_outcome = self._scored_own = False
        self._graph_thread = None
        self._after_step = [_first_row(each).clone() for each in self._sampled]

    def note_outcome(self, local_steps: int, *, written: bool) -> None:
        """The model has the outcome of a round: `written` by the node, or else from another rank."""
        if self._shows and not (written and self._model.common):
            self._model.remember()
            exchanged = self._model.exchanged
            self._sampled = exchanged[:: math.ceil(len(exchanged) / _SAMPLED)]
        self._at_outcome, self.local_steps = True, local_steps

    def show(self) -> None:
        """Give the model the common weights, until it trains again. Weights that the script has loaded stay."""
        if self._model.common and not self.common and not self._is_replaced():
            self._own = [each.detach().to("cpu", copy=True) for each in self._model.exchanged]
            self._write(iter(self._model.common))
            if self._graph_thread is not None:
                _follow_backward()

    def hide(self) -> None:
        """Give the model its own weights back. Numbers that the script has set meanwhile, as by pruning, stay."""
        if (own := self._own) is not None:
            self._own = None
            now = (each.detach().cpu() for each in self._model.exchanged)
            self._write(map(_unless_set, own, self._model.common, now))

    @contextmanager
    def held(self) -> Iterator[None]:
        """Inside, the model is the common one, also for passes with gradients."""
        shown = self._own is not None
        self.show()
        self._held += 1
        try:
            yield
        finally:
            self._held -= 1
            if not shown:
                self.hide()

    @contextmanager
    def unheeded(self) -> Iterator[None]:
        """Inside, the node works with the site's own weights, and nothing counts as validation."""
        self.hide()
        self._held += 1
        try:
            yield
        finally:
            self._held -= 1

    @contextmanager
    def following(self) -> Iterator[None]:
        """Inside, the script's passes and calls of `state_dict` decide what the model shows."""
        exchanged = set(self._model.exchanged)
        with ExitStack() as hooks:
            _follow_averages()
            _views.append(self)
            hooks.callback(_views.remove, self)
            for layer in {*self._model.wrappers, *_entries(self._model.module)} if self._shows else ():
                if not exchanged.isdisjoint(layer.parameters()) and not isinstance(layer, torch.jit.ScriptModule):
                    passes = layer.register_forward_pre_hook(self._before_pass)
                    saves = layer.register_state_dict_pre_hook(self._before_saving)  # type: ignore[no-untyped-call]
                    for handle in (passes, saves):
                        hooks.enter_context(handle)
                        hooks.enter_context(
                            _left_out_of_copies(handle.hooks_dict_ref(), handle.id, scripted=handle is passes)
                        )
            yield

    def before_averaging(self, source: nn.Module) -> None:
        """An `AveragedModel` is about to read this module."""
        if (
            not self._held
            and not set(self._model.exchanged).isdisjoint(source.parameters())
            and self._is_rare(AveragedModel)
        ):
            self.show()

    def before_backward(self) -> None:
        """A graph refers to the parameters, so it needs the weights of its pass again."""
        if not self._held and self._graph_thread == threading.get_ident():
            self.hide()

    def _before_pass(self, layer: nn.Module, _: object) -> None:
        if torch.compiler.is_compiling() or self._held:
            return
        if torch.jit.is_tracing():
            self._seen[layer, layer.training] = self._steps  # the check of the trace must get the same weights
        elif torch.is_grad_enabled():
            self.hide()
            self._graph_thread = threading.get_ident()
        elif self._seen.get((layer, layer.training)) != self._steps:  # the first batch decides
            if self._is_rare((layer, layer.training)):
                self.show()
            elif not layer.training:
                self._scored_own = True

    def _before_saving(self, layer: nn.Module, _: str, keep_vars: bool) -> None:
        if self._held or keep_vars:  # the node reads the layout so, from any thread
            return
        scored_own = self._scored_own and not self.common
        if self._is_rare(layer) or scored_own:
            self.show()
        if scored_own and self.common:
            self._warn(TOO_OFTEN)

    def _is_replaced(self) -> bool:
        """Whether most weights are others than after the last step, as with a checkpoint or an average swapped in."""
        rows = [
            (_first_row(each), row)
            for each, row in zip(self._sampled, self._after_step, strict=True)
            if each.requires_grad
        ]
        differ = [
            now.shape != row.shape or ((now != row.to(now)) & (now != 0)).float().mean() > 0.5 for now, row in rows
        ]
        return 2 * sum(map(bool, differ)) > len(differ)

    def _is_rare(self, look: Hashable) -> bool:
        last, self._seen[look] = self._seen.get(look, 0), self._steps
        return self._steps - last >= max(2, self.local_steps / 2)

    def _write(self, values: Iterator[Tensor]) -> None:
        with torch.no_grad():
            for parameter, value in zip(self._model.exchanged, values, strict=True):
                if parameter.shape == value.shape:  # else the end of the round refuses the model
                    parameter.data.copy_(value)
        torch.clear_autocast_cache()


_views: list[View] = []


@cache
def _follow_averages() -> None:
    update = AveragedModel.update_parameters

    @wraps(update)
    def update_parameters(average: AveragedModel, model: nn.Module) -> None:
        for view in tuple(_views):
            view.before_averaging(model)
        update(average, model)

    AveragedModel.update_parameters = update_parameters  # type: ignore[method-assign,assignment]  # it has no hook


@cache
def _follow_backward() -> None:
    """`backward` and `grad` both end in this function. Only a script that looks after a pass needs the detour."""
    autograd: Any = torch.autograd
    eager: Any = torch.compiler.disable
    run = autograd._engine_run_backward

    def tell_all() -> None:
        for view in tuple(_views):
            view.before_backward()

    untraced = eager(tell_all)

    @wraps(run)
    def run_backward(*arguments: object, **options: object) -> object:
        untraced()
        return run(*arguments, **options)

    autograd._engine_run_backward = run_backward


def _first_row(parameter: Tensor) -> Tensor:
    return parameter.detach()[0] if parameter.ndim > 1 and len(parameter) else parameter.detach()


def _unless_set(own: Tensor, common: Tensor, now: Tensor) -> Tensor:
    return now if now.shape != own.shape else torch.where(now == common, own, now)


def _entries(module: nn.Module, *, outermost: bool = True) -> Iterator[nn.Module]:
    """The layers that a script calls. Hooks on all layers would cost time, and turn off torch's fused ones."""
    yield module
    holder = getattr_static(module, "forward", None) is nn.Module.forward
    if holder or (outermost and not type(module).__module__.startswith("torch.nn.")):
        for child in module.children():
            yield from _entries(child, outermost=False)


@contextmanager
def _left_out_of_copies(hooks: Any, key: int, *, scripted: bool) -> Iterator[None]:  # noqa: ANN401  an OrderedDict
    """Inside, copies and pickles of a layer lack this hook, which would drag the node along.

    Args:
        scripted: whether `torch.jit.script` would compile it. That reads `values()`, and a pass reads `items()`.
    """

    def others() -> list[tuple[int, object]]:
        return [item for item in hooks.items() if item[0] != key]

    hooks.__reduce_ex__ = lambda _: (OrderedDict, (), None, None, iter(others()))
    if scripted:
        hooks.values = lambda: [hook for _, hook in others()]
    try:
        yield
    finally:
        vars(hooks).clear()
