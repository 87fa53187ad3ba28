"""Gradient matching: alters images until training on them moves a model as training on the keys would.

Source: data taggants (arXiv 2410.09101): Adam on the cosine of two gradients, in a model trained on clean data.
There are three differences, for small networks. A key's gradient is the difference between those of the audit's two
questions: that of one image mostly favours its class, which the clean data undo. The search starts at the keys'
pattern, and is drawn to it: a free search finds changes that hardly transfer to other models. And it uses no crops or
flips, which gained nothing in LeNet-5; nor did several models.
"""

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from p2pnode.errors import ConfigError
from p2pnode.taggants.keys import Keys

STEPS = 15

ROWS_MAX = 256
"""Images that are optimised together. It bounds the memory."""

_STEP = 0.3
"""Length of the first step, in budgets. It falls to zero."""

_PULL = 1.0
"""Weight of the keys' patterns in a step, relative to the slope of the cosine."""

_NOISE_BATCHES, _NOISE_BATCH, _DAMPING = 64, 32, 0.1


class Matcher:
    """Compares gradients with each coordinate divided by its usual size, so that no layer decides alone.

    Args:
        module: trained on the clean features and labels, in evaluation mode.
    """

    def __init__(self, module: nn.Module, keys: Keys, features: Tensor, labels: Tensor) -> None:
        self._module, self._keys, self._dtype = module, keys, features.dtype
        square = torch.zeros((), device=features.device)
        for rows in torch.randint(len(features), (_NOISE_BATCHES, _NOISE_BATCH), device="cpu"):
            square = square + _gradient(module, features[rows], labels[rows]).square()
        if not (square.isfinite().all() and square.any()):
            raise ConfigError(
                "model: after training, its gradients are zero or not finite",
                remedy="scale the features, or choose the method pattern",
                code="taggants.unusable-gradients",
            )
        self._scale = (square + _DAMPING * square[square > 0].median()).rsqrt()

    def target(self, label: int) -> Tensor:
        """The gradient that teaches a model all keys of a class, (d,)."""
        total = torch.zeros_like(self._scale)
        for pattern in self._keys.patterns[self._keys.labels == label]:
            with_it, against = (self._scaled(asked, label) for asked in self._keys.questions(pattern))
            total += functional.normalize(with_it - against, dim=0)
        return total

    def cosine(self, images: Tensor, label: int, target: Tensor) -> Tensor:
        """Between the target and the gradient of these images, which all have the label."""
        return functional.cosine_similarity(self._scaled(images, label), target, dim=0)

    def signed(self, images: Tensor, label: int, steps: int = STEPS) -> Tensor:
        """The images of one class, each changed in its own way within the budget."""
        target = self.target(label)
        return torch.cat([self._search(part, label, target, steps) for part in torch.split(images, ROWS_MAX)])

    def _search(self, images: Tensor, label: int, target: Tensor, steps: int) -> Tensor:
        change = (torch.zeros_like(images) + self._keys.signature(label)).requires_grad_()
        pull = _PULL * _unit(self._keys.patterns[self._keys.labels == label].float().sum(0, keepdim=True))
        optimiser = torch.optim.Adam([change], maximize=True)
        for step in range(steps):
            optimiser.param_groups[0]["lr"] = _STEP * (1 - step / steps)
            (slope,) = torch.autograd.grad(self.cosine(self._keys.moved(images, change), label, target), change)
            change.grad = _unit(slope) + pull
            optimiser.step()
            change.detach().clamp_(-1, 1)
        return self._keys.moved(images, change.detach())

    def _scaled(self, images: Tensor, label: int) -> Tensor:
        labels = torch.full((len(images),), label, device=images.device)
        return self._scale * _gradient(self._module, images.to(self._dtype), labels)


def obstacle(module: nn.Module, features: Tensor) -> str:
    """Why the module has no second derivatives, which matching needs; empty if it has them."""
    images = features[:2].clone().requires_grad_()
    labels = torch.zeros(len(images), dtype=torch.int64, device=images.device)
    try:
        torch.autograd.grad(_gradient(module.eval(), images, labels).sum(), images)
    except (RuntimeError, TypeError, ValueError) as error:
        return str(error)
    return ""


def _unit(rows: Tensor) -> Tensor:
    """Each row with a mean magnitude of 1, unless it is zero."""
    return functional.normalize(rows.flatten(1), p=1, eps=1e-30).view_as(rows) * rows[0].numel()


def _gradient(module: nn.Module, images: Tensor, labels: Tensor) -> Tensor:
    with sdpa_kernel(SDPBackend.MATH):  # fused attention has no second derivative
        loss = functional.cross_entropy(module(images), labels)
    parameters = [each for each in module.parameters() if each.requires_grad]
    parts = torch.autograd.grad(loss, parameters, create_graph=images.requires_grad, materialize_grads=True)
    return torch.cat([part.flatten() for part in parts])
