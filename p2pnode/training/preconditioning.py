"""Iteratively pre-conditioned gradient descent (IPG, arXiv 2108.08670), for convex costs that are ill-conditioned.

Nodes agree on the model θ and on a pre-conditioner K, which approaches the inverse of the costs' Hessian H:

    θ ← θ − γ·K·g        K ← K − (H·K − I)/s, from K = 0

Each node takes this step with the gradient g and the Hessian of its own batch. The mean of these steps is the paper's
step for the sum of the costs. The number of steps hardly depends on the condition number.

That is so only if s is the same at all nodes. So they also agree on s: the norm of H in the step before.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from p2pnode.config.recipe import require_preconditioner
from p2pnode.config.settings.table import choose, require_compatible
from p2pnode.errors import ConfigError
from p2pnode.training.parameters.flat_model import require_finite
from p2pnode.training.trainer import Trainer

_COLUMNS = 256
"""Columns of a Hessian that are computed together."""

_SAME = 1e-3
"""Largest relative difference between equal derivatives, with room for rounding."""


class PreconditionedTrainer(Trainer):
    """Trains one node's θ, K and s. A vector holds them in this order: (d + d² + 1,) float32."""

    def __init__(self, *arguments: object, **options: object) -> None:
        """As `Trainer`.

        Raises:
            ConfigError: also as in `require_preconditioner`, or if there are several devices.
        """
        super().__init__(*arguments, **options)  # type: ignore[arg-type]
        d = len(self._model.vector)
        require_preconditioner(d, self._task.personal)
        require_compatible(choose(recipe="ipg", clip_samples=self._schedule.clip_samples))
        if self._copies:
            raise ConfigError(
                "device: ipg computes Hessians on one device", remedy="name a single one", code="device.ipg-needs-one"
            )
        self._adopted = self._preconditioner = self._model.vector.new_zeros(d * d + 1)  # K and s

    @property
    def computes_alone(self) -> bool:
        return True

    @property
    def cuts(self) -> tuple[int, ...]:
        d = len(self._model.vector)
        return d, d + d * d

    @property
    def vector(self) -> Tensor:
        return torch.cat([super().vector, self._adopted.cpu()])

    def step(self, t: int) -> Tensor:
        return torch.cat([super().step(t), self._preconditioner.cpu()])

    def adopt(self, vector: Tensor) -> None:
        d = len(self._model.vector)
        super().adopt(vector[:d])
        self._adopted = self._preconditioner = vector[d:].to(self._model.vector.device, copy=True)

    def state(self, *, copied: bool = True) -> dict[str, Tensor]:
        return super().state(copied=copied) | {"preconditioner": self._adopted.to("cpu", copy=copied)}

    def restore(self, state: dict[str, Tensor]) -> None:
        super().restore(state)
        self._adopted = self._preconditioner = state["preconditioner"].to(self._model.vector.device)

    def abandon_step(self) -> None:
        super().abandon_step()
        self._preconditioner = self._adopted

    def _gradient(self, t: int) -> Tensor:
        """K·g, for the gradient g of step t's batch at θ. Advances K by the batch's Hessian.

        Raises:
            ConfigError: if the loss has no curvature where it starts, so that K would stay 0.
        """
        gradient, hessian = self._derivatives(t)
        require_finite(hessian, t)
        before, scale = self._preconditioner[:-1].view_as(hessian), self._adopted[-1]
        norm = torch.linalg.matrix_norm(hessian)  # of Frobenius, at least the largest eigenvalue
        after = before
        if scale > 0:  # not in the first step
            after = before - (hessian @ before - torch.eye(len(before), device=before.device)) / scale
        elif norm == 0:
            raise ConfigError(
                "loss: its slope is constant, so ipg never finds a direction",
                remedy="choose a smooth loss, such as the mean squared error, or another recipe",
                code="loss.no-curvature",
            )
        self._preconditioner = torch.cat([after.flatten(), norm.view(1)])
        return before @ self._clipped(gradient)

    def _derivatives(self, t: int) -> tuple[Tensor, Tensor]:
        """Gradient (d,) and Hessian (d, d) of step t's batch at θ."""
        features, labels = self._tampered(self.minibatch(t), t)
        self._begin_training()
        parameters = list(self._model.named.values())
        gradient = torch.zeros_like(self._model.vector)
        hessian, self._batch_loss = gradient.new_zeros(2 * gradient.shape), gradient.new_zeros(())
        with self._layer_noise(t):
            for loss in self._losses(features, labels):
                slopes = torch.autograd.grad(loss, parameters, create_graph=True, materialize_grads=True)
                part = torch.cat([slope.flatten().float() for slope in slopes])
                gradient += part.detach()
                if part.requires_grad:  # else the loss is linear
                    hessian += _jacobian(part, parameters)
                self._batch_loss += loss.detach()
        return gradient, hessian


def _jacobian(vector: Tensor, parameters: Sequence[Tensor]) -> Tensor:
    """The derivative of a vector (d,) by d parameters, (d, d)."""
    differentiate = partial(torch.autograd.grad, vector, parameters, retain_graph=True, materialize_grads=True)

    def along(direction: Tensor) -> Tensor:
        return torch.cat([each.flatten().float() for each in differentiate(direction)])

    units, any_direction = (
        torch.eye(len(vector), device=vector.device),
        torch.linspace(1, 2, len(vector), device="cpu").to(vector),
    )
    with suppress(RuntimeError):
        columns = [differentiate(part, is_grads_batched=True) for part in torch.split(units, _COLUMNS)]
        found = torch.cat([torch.cat([each.flatten(1).float() for each in part], dim=1) for part in columns])
        expected = along(any_direction)
        if (any_direction @ found - expected).norm() <= _SAME * expected.norm():
            return found
    # Along several directions at once, a layer may fail or be wrong. GroupNorm does so in torch 2.13, but not in 2.16.
    return torch.stack([along(unit) for unit in units])
