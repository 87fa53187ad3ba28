"""Poisons by gradient inversion: valid samples whose gradient carries out an attack on gradients.

The attacker controls some samples of each batch, as a supplier of data does. It knows the model, and has auxiliary data
like the honest ones. In every step it estimates the honest gradient from them, and searches for the sample that takes
the batch's gradient closest to its target. The node itself does nothing wrong.

Source: Bouaziz, El-Mhamdi, Usunier, "Inverting gradient attacks makes powerful data poisoning", arXiv 2410.21453.
Here the poisons of a step are copies of one sample, and each target is an inner product with one direction. That needs
no second derivatives, and rewards a long gradient, which few poisons need.
"""

import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.registry import PoisonTarget
from p2pnode.training.datasets.batches import Batch, channels_last
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.parameters.flat_model import copied
from p2pnode.training.parameters.methods import set_mode

AUXILIARY = 1000
"""Samples behind the attacker's estimate. A poison that is aimed at a small batch mostly opposes that batch's noise."""

STARTS, _CANDIDATES = 4, 50
"""Honest samples that the search starts from, and how many it chooses them among."""

STEPS = 10
"""Steps of the search. With twice as many, and more starts, networks learned no less."""

_STEP, _DECAY = 0.3, 0.8
"""Length of the first step in each feature, relative to the range of values, and that of each next one relative to it.

Steps of equal length end at points that a poisoned network has learned to ignore: worse ones than they began with."""

_MOVED = 0.01
"""How far a network moves to see how losses change along a gradient, relative to the norm of its parameters."""

_PARTS = 8
"""Parts of the auxiliary batch. They bound the memory for activations, and their gradients give the deviation."""


@dataclass(frozen=True)
class Poisoner:
    """Replaces some samples of each training batch by a poison; see `Task.tamper`.

    Args:
        share: the part of each batch that is replaced, in [0, 1]. The count is rounded at random, without bias.
        target: for the gradient of the poisoned batch. `ascent`: as far against the honest one as possible.
            `orthogonal`: at a right angle to it. `alie`: as many standard deviations below it as possible.
        auxiliary: the attacker's data. Nodes with equal models get the same poison. None: it has the batch alone.
    """

    share: float
    target: PoisonTarget = "ascent"
    auxiliary: Samples | None = None
    _latest: dict[int, tuple[Tensor, Tensor]] = field(default_factory=dict, init=False, repr=False, compare=False)
    """The poison for one model, by its checksum: a trainer may pass each sample of a step by itself."""

    def __call__(self, module: nn.Module, features: Batch, labels: Batch) -> tuple[Batch, Batch]:
        """The batch with its poisons. Other samples, shapes and dtypes stay.

        Raises:
            ConfigError: if the features are no floating-point tensor, the labels no classes, or the outputs no logits.
        """
        _require(isinstance(features, Tensor) and features.is_floating_point())
        _require(isinstance(labels, Tensor) and not labels.is_floating_point() and labels.dim() == 1)
        # All samples of a step find torch's generator in the same state, also those that come one by one.
        random = np.random.default_rng([int(torch.randint(2**31, (), device="cpu")), _checksum([features[:1]])])
        chosen = random.permutation(len(labels))[: int(self.share * len(labels) + random.random())].tolist()
        if not chosen:
            return features, labels
        point, label = self._poison(module, features, labels)
        features, labels = features.clone(), labels.clone()
        features[chosen], labels[chosen] = point, label
        return features, labels

    def _poison(self, module: nn.Module, features: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
        if self.auxiliary is None:
            return self._invert(module, features, labels, features)
        model = _checksum([*nn.Module.parameters(module), torch.tensor(features.shape[1:], device="cpu")])
        if (found := self._latest.get(model)) is None:
            with seeded(np.random.SeedSequence(model), features.device):
                drawn, classes = self.auxiliary.take(torch.randperm(len(self.auxiliary), device="cpu")[:AUXILIARY])
                drawn = drawn.to(features)
                drawn = channels_last(drawn) if features.dim() == 4 and features.stride(1) == 1 else drawn
                alike = drawn.shape[1:] == features.shape[1:]  # not if each batch is padded to its own length
                found = self._invert(module, drawn, classes.to(labels), drawn if alike else features)
            self._latest.clear()
            self._latest[model] = found
        return found

    def _invert(self, module: nn.Module, features: Tensor, labels: Tensor, starts: Tensor) -> tuple[Tensor, Tensor]:
        """The features and label of the best poison: one of these labels, within the range of these values."""
        mean, deviation = _moments(copied(module), features, labels)
        ahead, behind, distance = _neighbours(module, deviation if self.target == "alie" else mean)
        classes = torch.unique(labels)

        def miss(points: Tensor) -> Tensor:
            """(points, classes): the lower, the closer the point with that label takes the batch to the target."""
            # A gradient's component along a direction is the rate at which the loss changes along it.
            along: Tensor = (behind(points).log_softmax(1) - ahead(points).log_softmax(1))[:, classes] / distance
            if self.target == "orthogonal":
                along = (self.share * along + (1 - self.share) * mean.norm()).abs()
            return along.nan_to_num(torch.inf)

        axes = (0, 2, 3) if features.dim() == 4 else (0,) if features.dim() == 2 else ()  # of a channel, or a column
        low, high = features.amin(axes, keepdim=True), features.amax(axes, keepdim=True)
        starts = starts[:_CANDIDATES]
        with torch.no_grad():
            points = starts[miss(starts).amin(1).argsort()[:STARTS]]
        tried, misses = [], []
        for number in range(STEPS + 1):
            missed = miss(points.requires_grad_())
            tried.append(points.detach())
            misses.append(missed.detach())
            if number < STEPS:
                (slope,) = torch.autograd.grad(missed.amin(1).sum(), points)
                points = (points.detach() - _STEP * _DECAY**number * (high - low) * slope.sign()).clamp(low, high)
        row, column = divmod(int(torch.cat(misses).argmin()), len(classes))
        return torch.cat(tried)[row], classes[column]


def _moments(module: nn.Module, features: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """The mean of the samples' gradients, and their standard deviation up to a factor, (d,) each."""
    parameters = [each for each in nn.Module.parameters(module) if each.requires_grad]
    mean, square = features.new_zeros(2, sum(each.numel() for each in parameters), dtype=torch.float32)
    parts = max(1, min(_PARTS, len(labels) // 2))  # BatchNorm needs two samples
    for some, classes in zip(features.tensor_split(parts), labels.tensor_split(parts), strict=True):
        outputs = module(some)
        _require(isinstance(outputs, Tensor) and outputs.dim() == 2)
        found = torch.autograd.grad(cross_entropy(outputs, classes), parameters, materialize_grads=True)
        gradient, weight = torch.cat([each.flatten() for each in found]), len(some) / len(labels)
        mean.add_(gradient, alpha=weight)
        square.addcmul_(gradient, gradient, value=weight)
    return mean, (square - mean.square()).clamp(min=0).sqrt()


def _neighbours(module: nn.Module, direction: Tensor) -> tuple[nn.Module, nn.Module, float]:
    """Two copies of the network, moved along the direction and against it, and the distance between them."""
    parameters = [each.detach() for each in nn.Module.parameters(module) if each.requires_grad]
    length = _MOVED * float(torch.stack([each.norm() for each in parameters]).norm())
    shifts = torch.split(length * nn.functional.normalize(direction, dim=0), [each.numel() for each in parameters])
    copies = set_mode(copied(module), training=False), set_mode(copied(module), training=False)
    for copy, sign in zip(copies, (1, -1), strict=True):
        moved = [each for each in nn.Module.parameters(copy) if each.requires_grad]
        for parameter, shift in zip(moved, shifts, strict=True):
            parameter.requires_grad_(False).add_(shift.view_as(parameter), alpha=sign)
    return *copies, 2 * length


def _checksum(tensors: Iterable[Tensor]) -> int:
    total = 0
    for tensor in tensors:
        total = zlib.crc32(tensor.detach().float().cpu().numpy().tobytes(), total)
    return total


def _require(fits: bool) -> None:
    if not fits:
        raise ConfigError(
            "attack = 'poison': it needs one tensor of floating-point features, a class for each sample, and a model "
            "that returns a number for each class",
            remedy="choose such a task, or another attack",
            code="attack.needs-float-classifier",
        )
