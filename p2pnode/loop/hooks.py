"""Installs every hook and patch that `attach` puts on torch, and holds the private names of torch that they need.

| on | kind | for |
| --- | --- | --- |
| the attached optimizer, until the block begins | hook before `step` | refusing a loop without `with` |
| all optimizers | global hooks around `step` | counting steps, also of a wrapper or a replacement |
| the model, its direct layers | hooks before `forward`, `state_dict`, `load_state_dict` | validation, checkpoints |
| the tables of these hooks | own `__reduce_ex__` and `values` | keeping them out of copies, pickles and TorchScript |
| the called layer, for one pass of the common model | hook after `forward` | noticing a pass that writes weights |
| the model, for its final evaluation | hook after `forward` | noticing outputs that never vary |
| parameters, for some steps of another optimizer | hook after a gradient | noticing that they train outside the model |
| `GradScaler.step` | replaced method | counting the steps that it skips, and finding the scaler |
| `AveragedModel.update_parameters` | replaced method | averaging the common model |
| `torch.save`, while `--compare` trains an own model | replaced function | keeping the joint training's checkpoints |

With `show_common=False`, the hooks for validation exist only inside `common_model()`. They do nothing in
replicas, and `guesses/validation.py` says what they do in which thread. Each function that installs a hook is a context
manager, or returns the function that removes the hook.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.optim.swa_utils import AveragedModel

in_transform: Callable[[], bool] = torch._C._are_functorch_transforms_active
"""Returns True if this thread is inside `vmap`, `grad` or another transform of `torch.func`."""


def in_backward() -> bool:
    """Returns True if this thread is inside a backward pass of autograd."""
    return torch._C._current_graph_task_id() != -1


def in_thread_of_gpu() -> bool:
    """Returns True in a thread in which autograd runs a backward pass for a GPU, while the script's thread waits.

    On the CPU, the script's thread would run that pass itself, with its hooks and its recomputed layers.
    """
    # Python has not started that thread, and so knows it only by a placeholder.
    return in_backward() and isinstance(threading.current_thread(), threading._DummyThread)


def acts_for(thread: threading.Thread) -> bool:
    """Returns True in this thread, and in one that runs a backward pass for a GPU.

    An identifier would not do, since a new thread may get that of one that has ended.
    """
    return threading.current_thread() is thread or in_thread_of_gpu()


outside_transforms = torch._C._DisableFuncTorch
"""This context suspends the transforms of `torch.func`, such as `vmap`, which would forbid writing to tensors."""


_listeners: list[object] = []
_installed, _lock = ExitStack(), threading.Lock()


@contextmanager
def on_optimizers(listener: object) -> Iterator[None]:
    """Tells a listener about every optimizer step and every update of an `AveragedModel`, inside this context.

    It uses torch's two global step hooks, and patches two methods that have no hook. They are removed when the last
    listener leaves.

    Args:
        listener: It has the methods `before_step` and `after_step`, and the context managers `around_scaled_step` and
            `around_averaging`. These hear of all optimizers and averages of the process, and must pick out their own.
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
    """Installs hooks on these layers for the time of this context. Copies and pickles of a layer do not get the hooks.

    Args:
        layers: Each of these modules gets all the hooks.
        before: It maps "forward", "state_dict" or "load_state_dict" to the hook that runs before that method.
    """
    with ExitStack() as hooks:
        for layer in layers:
            for name, hook in before.items():
                handle = hooks.enter_context(getattr(layer, f"register_{name}_pre_hook")(hook))
                hooks.enter_context(_left_out_of_copies(handle.hooks_dict_ref(), handle.id, scripted=name == "forward"))
        yield


@contextmanager
def on_outputs(module: nn.Module, hook: Callable[[Any], None]) -> Iterator[None]:
    """Gives the hook the outputs of each call of the module inside this context. TorchScript admits no such hook."""
    with ExitStack() as hooks:
        if not isinstance(module, torch.jit.ScriptModule):
            handle = hooks.enter_context(module.register_forward_hook(lambda _layer, _inputs, outputs: hook(outputs)))
            hooks.enter_context(_left_out_of_copies(handle.hooks_dict_ref(), handle.id, scripted=True))
        yield


def after_this_pass(layer: nn.Module, hook: Callable[[Any, Any, object], object]) -> Callable[[], None]:
    """Installs a hook that runs after the layer's forward pass, and returns the function that removes the hook.

    Call it from a hook that runs before that pass. The new hook gets the arguments, the keyword arguments and the
    output of the pass, and returns the output to use. It also runs if the pass raises an exception, but never for a
    pass in another thread.
    """

    def in_this_thread(_: nn.Module, arguments: Any, keywords: Any, output: object) -> object:  # noqa: ANN401
        if threading.current_thread() is not thread:
            return output
        return hook(arguments, keywords, output)

    thread = threading.current_thread()
    return layer.register_forward_hook(in_this_thread, with_kwargs=True, always_call=True).remove


def before_next_step(optimizer: Optimizer, hook: Callable[[Optimizer], None]) -> Callable[[], None]:
    """Installs a hook that runs before each step of this one optimizer, and returns the function that removes the
    hook.
    """
    return optimizer.register_step_pre_hook(lambda stepping, *_: hook(stepping)).remove


@contextmanager
def on_gradients(parameters: Iterable[Tensor], hook: Callable[[Tensor, int], None]) -> Iterator[None]:
    """Calls the hook whenever one of these parameters has received its gradient, inside this context.

    The hook gets the parameter, and a number that identifies the backward pass.
    """

    def tell(parameter: Tensor) -> None:
        if not torch.compiler.is_compiling():
            hook(parameter, torch._C._current_graph_task_id())

    with ExitStack() as hooks:
        for parameter in parameters:
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(tell))  # type: ignore[no-untyped-call]
        yield


def _telling(event: str) -> Callable[..., None]:
    """Returns an optimizer hook that calls the method named `event` of every listener, with the optimizer."""

    def tell(optimizer: Optimizer) -> None:
        for listener in tuple(_listeners):
            getattr(listener, event)(optimizer)

    # A compiled optimizer step would otherwise trace into the node.
    untraced = torch.compiler.disable(tell)  # type: ignore[no-untyped-call]
    return lambda optimizer, *_: untraced(optimizer)


@contextmanager
def _surrounded(owner: type, name: str, first: str, event: str) -> Iterator[None]:
    """Patches the method `name` of the class `owner` inside this context, so that it runs within a context of each
    listener.

    Args:
        first: This is the name of the method's first argument, which the listeners get after the instance.
        event: The listeners' method of this name returns their context.
    """
    method = getattr(owner, name)

    @wraps(method)
    def patched(instance: object, *arguments: object, **options: object) -> object:
        argument = arguments[0] if arguments else options.get(first)
        with ExitStack() as contexts:
            for listener in tuple(_listeners):
                contexts.enter_context(getattr(listener, event)(instance, argument))
            return method(instance, *arguments, **options)

    setattr(owner, name, patched)
    try:
        yield
    finally:
        # If other code has patched the method since, its patch calls this one, which must then stay.
        if getattr(owner, name) is patched:
            setattr(owner, name, method)


@contextmanager
def _left_out_of_copies(hooks: Any, key: int, *, scripted: bool) -> Iterator[None]:  # noqa: ANN401  an OrderedDict
    """Hides one hook from copies and pickles of its layer, inside this context. The hook would drag the node along.

    Args:
        hooks: This is the layer's dictionary of hooks.
        key: The hook has this key in the dictionary.
        scripted: If this is True, the hook is also hidden from `torch.jit.script`, which would compile it. That works
            because the compiler reads `values()`, while a forward pass reads `items()`.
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


@contextmanager
def before_saving(check: Callable[[Path], None]) -> Iterator[None]:
    """Calls `check` with the absolute path of each file that `torch.save` is about to write by its name."""
    plain = torch.save

    @wraps(plain)
    def save(obj: object, f: Any, *arguments: Any, **options: Any) -> None:  # noqa: ANN401
        if isinstance(f, str | Path):
            check(Path(f).resolve())
        plain(obj, f, *arguments, **options)

    torch.save = save
    try:
        yield
    finally:
        torch.save = plain
