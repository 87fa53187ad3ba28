"""Every hook and patch of `attach`, and the private names of torch that they need.

| on | kind | for |
| --- | --- | --- |
| the attached optimizer, until the block begins | hook before `step` | refusing a loop without `with` |
| all optimizers | global hooks around `step` | counting steps, also of a wrapper or a replacement |
| the model, its direct layers | hooks before `forward`, `state_dict`, `load_state_dict` | validation, checkpoints |
| the tables of these hooks | own `__reduce_ex__` and `values` | keeping them out of copies, pickles and TorchScript |
| the called layer, for one pass of the common model | hook after `forward` | noticing a pass that writes weights |
| parameters, for some steps of another optimizer | hook after a gradient | noticing that they train outside the model |
| `GradScaler.step` | replaced method | counting the steps that it skips |
| `AveragedModel.update_parameters` | replaced method | averaging the common model |

With `show_common=False`, the model has its hooks only inside `common_model()`. They do nothing in replicas, or in other
threads than the one that steps. Each is a context manager, or returns the function that removes it.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.optim.swa_utils import AveragedModel

in_transform: Callable[[], bool] = torch._C._are_functorch_transforms_active
"""Whether this thread is inside `vmap`, `grad` or another transform of `torch.func`."""


def in_backward() -> bool:
    """Whether this thread is inside a backward pass."""
    return torch._C._current_graph_task_id() != -1


outside_transforms = torch._C._DisableFuncTorch
"""A context in which tensors can be written, which those transforms forbid."""


_listeners: list[object] = []
_installed, _lock = ExitStack(), threading.Lock()


@contextmanager
def on_optimizers(listener: object) -> Iterator[None]:
    """Torch's two global hooks of steps, and patches of two methods that have none. The last listener removes them.

    The listener's four methods hear of all optimizers and averages of the process, and must pick their own.
    """
    with _lock:
        if not _listeners:
            _installed.enter_context(register_optimizer_step_pre_hook(_telling("before_step")))
            _installed.enter_context(register_optimizer_step_post_hook(_telling("after_step")))
            _installed.enter_context(_surrounded(GradScaler, "step", "optimizer", "around_scaled_step"))
            _installed.enter_context(_surrounded(AveragedModel, "update_parameters", "model", "around_averaging"))
        _listeners.append(listener)
    try:
        yield
    finally:
        with _lock:
            _listeners.remove(listener)
            if not _listeners:
                _installed.close()


@contextmanager
def on_layers(layers: Iterable[nn.Module], before: dict[str, Callable[..., None]]) -> Iterator[None]:
    """Torch's hooks before a layer's `forward`, `state_dict` and `load_state_dict`, by these names."""
    with ExitStack() as hooks:
        for layer in layers:
            for name, hook in before.items():
                handle = hooks.enter_context(getattr(layer, f"register_{name}_pre_hook")(hook))
                hooks.enter_context(_left_out_of_copies(handle.hooks_dict_ref(), handle.id, scripted=name == "forward"))
        yield


def after_this_pass(layer: nn.Module, hook: Callable[[Any, Any, object], object]) -> Callable[[], None]:
    """From a hook before a pass: (arguments, keywords, output) → output. Returns the function that removes it."""

    def in_this_thread(_: nn.Module, arguments: Any, keywords: Any, output: object) -> object:  # noqa: ANN401
        if threading.get_ident() != thread:
            return output
        return hook(arguments, keywords, output)

    thread = threading.get_ident()
    return layer.register_forward_hook(in_this_thread, with_kwargs=True, always_call=True).remove


def before_next_step(optimizer: Optimizer, hook: Callable[[Optimizer], None]) -> Callable[[], None]:
    """Torch's hook before the steps of one optimizer. Returns the function that removes it."""
    return optimizer.register_step_pre_hook(lambda stepping, *_: hook(stepping)).remove


@contextmanager
def on_gradients(parameters: Iterable[Tensor], hook: Callable[[Tensor, int], None]) -> Iterator[None]:
    """Torch's hook after a parameter's gradient. The function also gets the number of the backward pass."""

    def tell(parameter: Tensor) -> None:
        if not torch.compiler.is_compiling():
            hook(parameter, torch._C._current_graph_task_id())

    with ExitStack() as hooks:
        for parameter in parameters:
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(tell))  # type: ignore[no-untyped-call]
        yield


def _telling(event: str) -> Callable[..., None]:
    def tell(optimizer: Optimizer) -> None:
        for listener in tuple(_listeners):
            getattr(listener, event)(optimizer)

    untraced = torch.compiler.disable(tell)  # type: ignore[no-untyped-call]  # a compiled step would trace the node
    return lambda optimizer, *_: untraced(optimizer)


@contextmanager
def _surrounded(owner: type, name: str, first: str, event: str) -> Iterator[None]:
    """Inside, the method runs in each listener's context for its `first` argument."""
    method = getattr(owner, name)

    @wraps(method)
    def patched(instance: object, *arguments: object, **options: object) -> object:
        with ExitStack() as contexts:
            for listener in tuple(_listeners):
                contexts.enter_context(getattr(listener, event)(arguments[0] if arguments else options.get(first)))
            return method(instance, *arguments, **options)

    setattr(owner, name, patched)
    try:
        yield
    finally:
        if getattr(owner, name) is patched:  # else another patch calls this one
            setattr(owner, name, method)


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
