"""Warns users about parts of their model or script that the node ignores, replaces or treats differently.

Each function `of_…` examines one part, and yields the texts of its warnings. `Notices` delivers each text once.
"""

import math
import signal
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pnode.findings import Finding
from p2pnode.system.files import exists
from p2pnode.training.parameters.methods import has_own_train
from p2pnode.training.parameters.sharded import is_sharded, local
from p2pnode.training.parameters.tensors import head, is_dense, same
from p2pnode.training.parameters.weights import Stored, constants

FINISHED = (
    "the network has finished already, so the model is its final one and learns nothing more. Another fold or trial "
    "needs a new network"
)
"""The user sees this warning when a script starts to train in a network that has already finished."""

_ALWAYS_SHOWN = {
    *("run.no-progress", "run.waits-for-member", "run.peer-rarely-counts", "run.rounds-missed"),
    *("run.waits-for-start", "run.batch-size", "run.fewer-local-steps", "run.model-unchanged"),
    *("run.sites-differ", "run.statistics-differ", "run.changes-undone", "run.changes-dropped"),
    *("run.weight-capped", "run.weights-slow-learning", "run.left-the-gpu", "run.state-reset"),
    "run.metrics-not-shared",
}
"""These are the codes of the node's warnings that the caller of `fit` gets even if no console shows the node's log."""

_LIGHTNING_METHODS = ("training_step", "validation_step", "configure_", "optimizer_step", "backward", "setup", "on_")

_COMPARED_MAX = 2**16
"""The checks in this module compare at most this many leading elements of a weight."""

_COMPARED_MIN = 16
"""The largest of n uniform draws lies within this many n-ths of their bound, except once in millions of times."""


class Notices:
    """Collects warnings for the user, and passes each distinct text once to every receiver.

    It keeps all texts, so a receiver that is added later, such as the node's log, also gets the earlier ones.
    """

    def __init__(self) -> None:
        self.texts: list[str] = []
        self._reports: list[Callable[[str], object]] = []

    def add(self, *texts: str) -> None:
        """Records each text that is new, and passes it to all receivers."""
        for text in texts:
            if text not in self.texts:
                self.texts.append(text)
                for report in self._reports:
                    report(text)

    def add_logged(self, finding: Finding | None) -> None:
        """Adds a finding from the node's log as a warning, if it is of a kind that the caller of `fit` must always
        see.
        """
        if finding is not None and finding.code in _ALWAYS_SHOWN:
            self.add(str(finding))

    def send_to(self, report: Callable[[str], object]) -> None:
        """Adds `report` as a receiver, which is called with every warning so far and with every later one."""
        self._reports.append(report)
        for text in self.texts:
            report(text)


def of_model(module: nn.Module, *, own_optimiser: bool) -> Iterator[str]:
    """Yields a warning for each way in which the node trains the model differently than its user may expect.

    The warnings concern Lightning methods that the node does not call, an unused `configure_optimizers` or `train`,
    float64 parameters, and trainable layers whose dropout is off because they are in evaluation mode.

    Args:
        own_optimiser: True if the user gave the task an optimizer.
    """
    classes = type(module).__mro__
    own = next((classes[:index] for index, each in enumerate(classes) if each.__name__ == "LightningModule"), ())
    methods = {name for each in own for name in vars(each) if name.startswith(_LIGHTNING_METHODS)}
    if unused := sorted(methods - {"configure_optimizers"}):
        yield (
            f"model: the node calls forward and your loss, but not {', '.join(unused)}. Remedy: to use them, train by "
            "Lightning's Trainer with p2pnode's callback"
        )
    if hasattr(module, "configure_optimizers") and not own_optimiser:
        yield (
            "model: its configure_optimizers is not used; the node trains by SGD with the lr of the genesis. Remedy: "
            f"add optimizer={type(module).__name__}.configure_optimizers"
        )
    if has_own_train(module):
        yield (
            "model: the node calls forward and your loss, but not its train, which takes no mode. Remedy: none if that "
            "holds your own loop. If it sets the modes of layers, define it as train(self, mode=True)"
        )
    yield from of_precision(module, "step")
    for name, layer in module.named_children():
        resting = any(
            isinstance(each, nn.Dropout) and each.p and not each.training for each in nn.Module.modules(layer)
        )
        if (
            module.training
            and not layer.training
            and resting
            and any(p.requires_grad for p in nn.Module.parameters(layer))
        ):
            yield (
                f"model: {name} is in evaluation mode, as after from_pretrained, so it trains without dropout. "
                "Remedy: call model.train() first, if you want dropout"
            )


def of_precision(module: nn.Module, exchange: str) -> Iterator[str]:
    """Yields a warning if the model has trainable float64 parameters, which the node rounds to float32.

    Args:
        exchange: The word for how often the rounding happens, "step" or "round", which the warning quotes.
    """
    if any(parameter.requires_grad and parameter.dtype == torch.float64 for parameter in nn.Module.parameters(module)):
        yield f"model: its float64 parameters are rounded to float32 after each {exchange}; the passes stay in float64"


def of_constants(module: nn.Module, start: Path) -> Iterator[str]:
    """Yields warnings about constant tensors of this site's model that differ from the network's initial weights.

    Loading the initial weights replaces such constants, and no training brings them back.

    Args:
        start: The file of the network's initial weights. If it does not exist, there are no warnings.
    """
    given: Mapping[str, Tensor] = Stored(start) if exists(start) else {}
    own = constants(module)
    if names := [name for name in own if name in given and _differ(own[name], given[name])]:
        yield (
            f"model: the network's initial values replace this site's in {names[0]}"
            f"{f' and {len(names) - 1} more constants' if names[1:] else ''}. Remedy: keep a site's own values, such "
            "as class weights, outside the model. Random or computed ones need no remedy"
        )


def _differ(own: Tensor, given: Tensor) -> bool:
    """Returns whether two tensors have the same shape, but values that differ by more than rounding."""
    if own.shape != given.shape or same(own, given):
        return False
    if not (is_dense(own) and is_dense(given)) or own.element_size() == 1:
        return True
    return not own.detach().cpu().allclose(given.to(own.dtype), equal_nan=True)


def of_call(model: nn.Module, plain: nn.Module) -> Iterator[str]:
    """Yields warnings about wrappers and contexts around a call of `fit` that have no effect in the node's thread.

    These are a wrapper of the model, such as `torch.compile`, and an active `torch.autocast`.

    Args:
        model: The model as the user passed it.
        plain: The same model without its wrappers.
    """
    if model is not plain:
        wrapper = "torch.compile" if hasattr(model, "_orig_mod") else type(model).__name__
        yield f"model: the node trains it without {wrapper}. Remedy: to keep that, use p2pnode.attach in your own loop"
    if any(torch.is_autocast_enabled(str(kind)) for kind in ("cpu", torch.accelerator.current_accelerator() or "cpu")):
        yield "torch.autocast around fit has no effect on the node's thread. Remedy: set autocast = true in node.toml"


def of_signals() -> Iterator[str]:
    """Yields a warning for each of the script's own handlers of SIGINT and SIGTERM, which `fit` is about to suspend."""
    for number in (signal.SIGINT, signal.SIGTERM):
        if callable(handler := signal.getsignal(number)) and handler is not signal.default_int_handler:
            yield (
                f"{number.name} stops the node and lets fit return, but does not call your handler. Remedy: act when "
                "fitted.finished is false, or use fit_async"
            )


def of_devices(before: set[torch.device], now: set[torch.device]) -> Iterator[str]:
    """Yields a warning if the node has moved the model off an accelerator on which the user had put it.

    Args:
        before: The devices of the model's parameters when the user passed the model.
        now: The devices on which the node trains them.
    """
    if left := sorted(str(device) for device in before - now if device.type != "cpu"):
        yield f"model: it trains on {min(map(str, now))}, not on {left[0]}. Remedy: set device in node.toml to that"


def seem_trained(module: nn.Module, start: Mapping[str, Tensor]) -> bool:
    """Returns whether the module's parameters appear to be trained, judged against the initial weights `start`.

    They appear trained if they are neither equal to `start`, nor just another random draw of the same initialisation.
    """
    adapters = {
        parameter
        for layer in nn.Module.modules(module)
        for name in getattr(type(layer), "adapter_layer_names", ())
        if isinstance(adapter := getattr(layer, name, None), nn.Module)
        for parameter in nn.Module.parameters(adapter)
    }
    pairs = (
        (parameter, start[name])
        for name, parameter in module.named_parameters()
        if name in start and _is_real(parameter) and _is_real(start[name]) and parameter.shape == start[name].shape
    )
    return any(
        not _independent_draws(own, other) or (own not in adapters and _overwritten(own, other))
        for own, other in pairs
        if not (same(own, other) if is_sharded(own) else torch.equal(own.cpu(), other))
    )


def _is_real(weight: Tensor) -> bool:
    """Returns whether the weight is dense, not complex and not float8, so that torch can compute statistics of it."""
    float8 = weight.is_floating_point() and weight.element_size() == 1
    return is_dense(local(weight)) and not weight.is_complex() and not float8


def _overwritten(own: Tensor, initial: Tensor) -> bool:
    """Returns whether the parameter `own`, which differs from `initial`, was evidently overwritten after its creation.

    That is so if `initial` is full of one number. It is also so if `initial` looks like the default random draw of
    torch's layers, which writes a parameter once, and `own` was written more often. The count of writes says nothing
    about other initialisations, and peft draws its adapters twice.
    """
    if initial.numel() > 1 and initial.min() == initial.max():
        return True
    if own._version <= 1 or initial.ndim < 2:
        return False
    # Torch's default draw is uniform within ±1/√fan_in. This is the largest value as a share of that bound.
    share = float(initial.abs().max()) * math.sqrt(initial[0].numel())
    return 1 - _COMPARED_MIN / initial.numel() - 0.01 < share < 1.01


def _independent_draws(*weights: Tensor) -> bool:
    """Returns whether two weights pass statistical tests for being independent random draws from one distribution.

    Weights that really are such draws fail the tests once in a million times.
    """
    one, other = (head(each, _COMPARED_MAX).double() for each in weights)
    root = math.sqrt(len(one))
    correlation = torch.cosine_similarity(one - one.mean(), other - other.mean(), dim=0)
    # If the draws are independent, k or more values exceed the other's maximum with a probability below 2^-k.
    beyond = (one.abs() > other.abs().max()).sum()
    ranks = [torch.searchsorted(each.sort().values, one, right=True) for each in (one, other)]
    # This is the Kolmogorov-Smirnov statistic of the two samples.
    gap = (ranks[0] - ranks[1]).abs().max() / len(one)
    return bool(correlation < 5.5 / root and beyond < 22 and gap < 4 / root)
