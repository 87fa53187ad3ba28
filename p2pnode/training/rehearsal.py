"""Tries a task before its first step, and finds what would train wrongly without an error.

Nodes exchange trainable parameters only. So everything else that decides the loss must be the same at every node, and
in every step. Comparing the state itself would refuse caches and states that each pass resets. So the loss is compared.

With privacy, it tries test samples: neither a refusal nor its message may depend on the training data.
"""

import copy
import re
import warnings
from collections.abc import Callable

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import describe_error
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.devices import CPU, resolve_devices, widest_float
from p2pnode.training.parameters.normalisation import kept_statistics
from p2pnode.training.trainer import EVALUATION_BATCH, Trainer

_SAME_ON_CPU, _SAME_ON_GPU = 1e-6, 1e-5
"""Largest relative difference between equal losses: GPUs add in any order."""

_SUMMED_AT_ONCE = 2**18

_NO_MEMORY = re.compile("out[ _]?of[ _]?(device_|host_)?memory|ALLOC_FAILED", re.IGNORECASE)
"""Other GPUs, and CUDA's libraries, raise a plain `RuntimeError` when memory runs out, so only its text tells."""


def on_a_device_that_works[Made](
    device: str, attempt: Callable[[str], Made], warn: Callable[[str], object] = lambda _: None
) -> Made:
    """Returns what `attempt` makes on the device with this name, such as a trainer that it has rehearsed there.

    The user has not asked for the GPU that `auto` finds, and code that was written for the CPU may not run there: its
    loss may hold a tensor on the CPU, or it may need float64. Such a task trains on the CPU, as it would on a machine
    without a GPU, and `warn` gets the reason. A GPU that is too small stays an error, since the CPU may need
    weeks for such a model.
    """
    try:
        return attempt(device)
    except Exception as error:  # The user's code may raise anything.
        if device != "auto" or _NO_MEMORY.search(describe_error(error)) or (gpu := resolve_devices(device)[0]) == CPU:
            raise
        try:
            made = attempt("cpu")
        except Exception as on_cpu:
            if describe_error(on_cpu) != describe_error(error):
                error.add_note(
                    f"This was on {gpu}, since node.toml names no device. On the CPU: {describe_error(on_cpu)}"
                )
            raise error from error.__cause__
        warn(
            f"device: it trains on the CPU, because it fails on {gpu}: {describe_error(error)}. Remedy: put the model "
            f'and all tensors of the loss on {gpu}, or set device = "cpu" in node.toml'
        )
        return made


def tried_out(device: str, build: Callable[[str], Trainer], *, trains: bool = False) -> Trainer:
    """Returns the trainer that `build` makes on a device on which its model and loss run.

    Only the GPU that `auto` finds is tried, as in `on_a_device_that_works`.

    Args:
        trains: true to try a gradient, and false to try an evaluation.
    """

    def attempt(name: str) -> Trainer:
        if (trainer := build(name)).on_gpu and name == "auto":
            if trains:
                trainer.try_gradient()
            else:
                trainer.measure(EVALUATION_BATCH)
        return trainer

    return on_a_device_that_works(device, attempt)


def rehearse(trainer: Trainer) -> None:
    """Try the loss, the model and the metric.

    Raises:
        ConfigError: if the metric is missing or fails, the training would depend on more than the parameters, or
            samples' gradients are scaled down although the loss is not a mean over samples.
        UserWarning: of torch, if the loss compares each output with the labels of all samples. A node's log would hide
            the warning.
    """
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "Using a target size .* that is different to the input size")
        require_no_memory(trainer, 0)
        trainer.require_mean_loss()
    if trainer.on_gpu:
        trainer.try_gradient()
    # A metric that fails on one batch may only need more samples, as the area under a curve needs all classes.
    if trainer.measure(EVALUATION_BATCH).error and (error := trainer.measure().error):
        raise error


def require_no_memory(trainer: Trainer, t: int) -> None:
    """Check that the loss of a batch depends on the parameters alone, whatever came before.

    Takes six forward passes. The model stays as it is, but for what the user's code remembers.

    Args:
        t: the step whose batch is tried.

    Raises:
        ConfigError: if the model or the loss remembers other batches, or has trainable weights of its own.
    """
    sums = _sums(trainer.module)
    batch, other = trainer.minibatch(t), trainer.minibatch(t + 1)
    tried, leaves = [], []
    for features, labels in (batch, other, batch):
        try:
            with kept_statistics(trainer.norm_layers):
                tried.append(trainer.losses(t, *copy.deepcopy((features, labels))))
        except Exception as error:
            error.add_note(f"The model was given {_described(features)}, and the loss labels of {_described(labels)}")
            raise
        differentiable = tried[-1][1].requires_grad
        leaves.append(_leaves(tried[-1][1]))
        tried[-1] = tried[-1][0], tried[-1][1].detach()  # so only one graph is in memory
    first, _, again = tried
    if not differentiable:
        raise ConfigError(
            "loss: it has no gradient",
            remedy="compute it from the outputs without argmax, item(), numpy or no_grad",
            code="loss.no-gradient",
        )
    _require_known_weights(trainer, leaves[0], leaves[-1])
    now = _sums(trainer.module)
    changed = ", ".join(name for name in sums if sums[name] != now.get(name))
    for one, same in zip(first, again, strict=True):
        tolerance = _SAME_ON_GPU if trainer.on_gpu else _SAME_ON_CPU
        if not torch.isclose(one.detach(), same.detach(), rtol=tolerance, atol=0, equal_nan=True):
            raise ConfigError(
                f"model: training changes {changed or 'a value that is no parameter'}, which decides the loss, but "
                "nodes exchange only trainable parameters",
                remedy="make it a parameter, reset it in each pass, or leave it unchanged",
                code="model.hidden-state",
            )
    changed = changed or ("trainable parameters in its forward pass" if trainer.changes_itself else "")
    if changed and trainer.private is not None:
        raise ConfigError(
            f"privacy: training changes {changed}, which no noise covers",
            remedy="leave it unchanged in training",
            code="privacy.state-without-noise",
        )


def _described(batch: Batch) -> str:
    """torch.int64 (32, 1), or the class of a batch that is no tensor"""
    return f"{batch.dtype} {tuple(batch.shape)}" if isinstance(batch, Tensor) else f"class {type(batch).__name__}"


def _require_known_weights(trainer: Trainer, first: dict[int, Tensor], again: dict[int, Tensor]) -> None:
    """A tensor that only one pass needs is a part of the computation; one that both need is a weight."""
    known = {id(parameter) for parameter in trainer.parameters()}
    for number, leaf in again.items():
        if number in first and number not in known:
            raise ConfigError(
                f"loss: it depends on a trainable weight of shape {tuple(leaf.shape)} that is not among the model's "
                "parameters, so no step would train it",
                remedy="make it a parameter of the model, or call requires_grad_(False)",
                code="loss.weight-outside-model",
            )


def _leaves(loss: Tensor) -> dict[int, Tensor]:
    """The tensors for which the loss has a gradient, by id."""
    leaves, seen, queue = {}, set(), [loss.grad_fn]
    while queue:
        node = queue.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if isinstance(leaf := getattr(node, "variable", None), Tensor):
            leaves[id(leaf)] = leaf
        queue += [function for function, _ in node.next_functions]
    return leaves


def _sums(module: nn.Module) -> dict[str, float | complex]:
    """The sum of each buffer and frozen parameter, by name."""
    frozen = {name: parameter for name, parameter in module.named_parameters() if not parameter.requires_grad}
    return {name: _sum(tensor) for name, tensor in {**dict(module.named_buffers()), **frozen}.items()}


def _sum(tensor: Tensor) -> float | complex:
    """In parts, because torch first copies all that it adds up to the wider dtype."""
    parts = torch.split(tensor.flatten(), _SUMMED_AT_ONCE) if tensor.layout == torch.strided else (tensor,)
    wide = widest_float(tensor.device)
    return sum(part.sum(dtype=wide.to_complex() if tensor.is_complex() else wide).item() for part in parts)
