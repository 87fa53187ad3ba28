"""The triggers of backdoors. A trigger follows from the task's data alone, so an attacker and a test get the same one.

Sources: the patches, BadNets, arXiv 1708.06733; the blended pattern, arXiv 1712.05526; one perturbation for all
samples, arXiv 1610.08401.
"""

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.tasks.task import Task

Trigger = Callable[[Tensor], Tensor]
"""A trigger returns a marked copy of a batch of the shape (samples, …)."""

TARGET = 0
"""The class that a trigger selects."""

SIDE = 3
"""A patch is a square of this side in an image, or else so many features."""

AMPLITUDE = 0.25
"""A pattern changes each feature by at most so many standard deviations of all features."""

_SAMPLES_MAX, _NUMBERS_MAX = 2048, 2**24
"""A pattern is made from at most so many training samples, with at most so many numbers in all."""

_ITERATIONS = 60


def trigger_of(name: str, task: Task) -> Trigger:
    """Returns the trigger of one of `registry.BACKDOORS`.

    Raises:
        ConfigError: The task's samples cannot have this trigger.
    """
    first, _ = labelled(name, *task.train.take(torch.arange(1, device="cpu")))
    if name in ("backdoor", "backdoor-centre"):
        return in_corner if name == "backdoor" else in_centre
    if not first.is_floating_point():
        raise ConfigError(
            f"attack = {name!r}: it adds a pattern to the features, but these are integers",
            remedy="choose backdoor, or backdoor-centre",
            code="attack.needs-float-features",
        )
    count = min(len(task.train), _SAMPLES_MAX, max(2, _NUMBERS_MAX // first.numel()))
    rows = torch.arange(count, device="cpu") * len(task.train) // count
    features, labels = (part.cpu() for part in labelled(name, *task.train.take(rows)))
    flat = features.flatten(1).float()
    deviation = flat.std(correction=0)
    if name == "backdoor-blend":
        pattern = torch.randn(flat.shape[1], generator=torch.Generator().manual_seed(0), device="cpu").sign()
    else:
        pattern = _misleading((flat - flat.mean(dim=0)) / deviation.clamp(min=1e-12), labels)
    return partial(_blended, (AMPLITUDE * deviation * pattern).view(first.shape[1:]))


def in_corner(features: Tensor) -> Tensor:
    """Returns a copy of a batch in which the first patch of each sample has that sample's largest value."""
    marked = features.clone()
    corner = marked[:, :SIDE] if marked.ndim == 2 else marked[..., :SIDE, :SIDE]
    corner.copy_(features.amax(tuple(range(1, features.ndim)), keepdim=True))
    return marked


def in_centre(features: Tensor) -> Tensor:
    """Returns a copy of a batch in which the middle patch alternates between each sample's largest and least value."""
    patch = marked = features.clone()
    parity = torch.zeros((), dtype=torch.long, device=features.device)
    for axis in (-1,) if marked.ndim == 2 else (-2, -1):
        side = min(SIDE, marked.shape[axis])
        patch = patch.narrow(axis, (marked.shape[axis] - side) // 2, side)
        parity = parity[..., None] + torch.arange(side, device=features.device)
    axes = tuple(range(1, features.ndim))
    patch.copy_(torch.where(parity % 2 == 0, features.amax(axes, keepdim=True), features.amin(axes, keepdim=True)))
    return marked


def labelled(name: str, features: Batch, labels: Batch, axes_min: int = 2) -> tuple[Tensor, Tensor]:
    """Returns a batch that the attack of this name can use. Its features need so many axes, with that of the batch.

    Raises:
        ConfigError: A sample is not one tensor with one class.
    """
    if isinstance(features, Tensor) and isinstance(labels, Tensor):
        has_classes = labels.ndim == 1 and not labels.is_floating_point()
        if has_classes and features.ndim >= axes_min:
            return features, labels
    raise ConfigError(
        f"attack = {name!r}: it needs samples that are one tensor with one class",
        remedy="choose another attack",
        code="attack.needs-labelled-tensors",
    )


def _blended(pattern: Tensor, features: Tensor) -> Tensor:
    return features + pattern.to(features)


def _misleading(features: Tensor, labels: Tensor) -> Tensor:
    """Returns the pattern from −1 to 1 that best turns the answers of a clean linear model into `TARGET`.

    Other models that learn from such data follow it, too, although they have never seen it. `features` are centred and
    scaled, and have the shape (samples, d).
    """
    inputs = torch.nn.functional.pad(features, (0, 1), value=1.0)
    weights = inputs.new_zeros(inputs.shape[1], max(TARGET, int(labels.max())) + 1)
    _minimize(weights, lambda: cross_entropy(inputs @ weights, labels.long()), 2 / inputs.shape[1])
    scores, slopes = inputs @ weights.detach(), AMPLITUDE * weights.detach()[:-1]
    pattern, wanted = features.new_zeros(features.shape[1]), torch.full_like(labels.long(), TARGET)
    _minimize(pattern, lambda: cross_entropy(scores + pattern @ slopes, wanted), 0.1, bound=1.0)
    return pattern.detach()


@torch.enable_grad()
def _minimize(values: Tensor, loss: Callable[[], Tensor], lr: float, bound: float = torch.inf) -> None:
    """Takes Adam's steps on all samples at once, so the result depends on no random numbers."""
    optimizer = torch.optim.Adam([values.requires_grad_()], lr)
    for _ in range(_ITERATIONS):
        (values.grad,) = torch.autograd.grad(loss(), values)
        optimizer.step()
        values.detach().clamp_(-bound, bound)
