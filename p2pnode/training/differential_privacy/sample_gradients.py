"""Scales down the gradient of each sample before the mean is taken, so that no sample moves the mean far.

Scaling down the mean alone bounds no sample: one with a gradient of any size can still decide its direction.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from statistics import fmean
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.func import functional_call, vmap
from torch.nn.modules.batchnorm import _BatchNorm

from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch, call, map_tensors, rows, samples_in
from p2pnode.training.datasets.randomness import seed_torch
from p2pnode.training.differential_privacy.isolation import Snapshot
from p2pnode.training.differential_privacy.private_gradients import PrivateSums
from p2pnode.training.evaluation.scoring import BatchLoss
from p2pnode.training.parameters.flat_model import FlatModel, require_scalar

CHUNK_NUMBERS_MAX = 2**26
"""Numbers held at once for the samples' gradients and activations: 256 MiB."""

_PRIVATE_NORM_MIN = 1e-30
"""Far below it, float32 rounds a clipped gradient up by more than the noise covers."""

_SAME_LOSS = 1e-3
"""Largest relative difference between equal losses, with room for mixed precision."""

_ACTIVATIONS_PER_FEATURE = 64
"""Upper bound of the activations kept for the backward pass; LeNet keeps 60 per feature."""

_Surround: TypeAlias = Callable[[int], AbstractContextManager[None]]
"""Surrounds a pass, given the position of its first sample."""


class SampleGradients:
    """Adds up the gradients of single samples, each scaled down to a norm of at most `norm`.

    Each sample goes through model and loss as a batch of its own. So its gradient depends on no other sample. One that
    has NaN or infinity counts as zero. A private sample also finds the model as it was before all others, and has its
    own seed for torch. So a private model with dropout takes its samples one by one.

    Args:
        model: at θ, in training mode. Its `gradient` receives the sum.
        loss: (outputs, labels) → the mean loss over a batch.
        norm: C > 0, the largest L2 norm of a sample's gradient.
        parts: sequential parts of a batch, ≥ 1, to save memory. Large batches are split in any case.
        private: adds noise to the sum; None: nothing does.
        autocast: whether to compute gradients in mixed precision with bfloat16.

    Raises:
        ConfigError: if a layer normalises over the batch, or a private norm is too small.
    """

    def __init__(
        self,
        model: FlatModel,
        loss: BatchLoss,
        norm: float,
        parts: int = 1,
        private: PrivateSums | None = None,
        *,
        autocast: bool = False,
    ) -> None:
        _require_independent_samples(model)
        if private is not None and norm < _PRIVATE_NORM_MIN:
            raise ConfigError(
                f"clip_samples = {norm:g}: float32 cannot clip a private gradient to so small a norm",
                remedy=f"choose {_PRIVATE_NORM_MIN:g} or more",
                code="clipping.norm-too-small",
            )
        self._autocast = autocast
        self._model = model
        self._loss = loss
        self._norm = norm
        self._parts = parts
        self._private = private
        self._vmapped = not any(each._backward_hooks for each in model.named.values())  # vmap would bypass them

    def mean(
        self,
        number: int,
        samples: Sequence[Batch],
        noise: Callable[[], AbstractContextManager[None]],
        seeds: Sequence[int] = (),
    ) -> Tensor | None:
        """Set the model's gradient to the mean over all samples, and return that of their losses; None if private.

        The number of private samples varies, and is private too. So the expected number divides their sum.

        Args:
            number: of the gradient, counted from 0 over the whole run.
            samples: pairs (features, labels): one with a row per sample, or one for each sample. Private ones may be
                none.
            noise: seeds the layers' randomness.
            seeds: one for each private sample.
        """
        if self._private is None:
            losses, size = self._add_up(samples, noise, lambda _: nullcontext())
            self._model.gradient.div_(size)
            return losses / size
        before = Snapshot(self._model, self._loss)

        @contextmanager
        def isolated(position: int) -> Iterator[None]:
            try:
                with noise():
                    seed_torch(seeds[position], self._model.vector.device)
                    yield
            finally:
                before.restore()

        self._add_up(samples, nullcontext, isolated)
        self._private.add_noise(number, self._model.gradient, self._norm)
        self._model.gradient.div_(self._private.budget.batch)
        return None

    def _add_up(
        self, samples: Sequence[Batch], noise: Callable[[], AbstractContextManager[None]], surround: _Surround
    ) -> tuple[Tensor, int]:
        """Set the model's gradient to the sum over all samples. Returns the sum of their losses, and their number."""
        joined = _joined(samples)
        size = len(samples) if joined is None else samples_in(joined)
        if self._vmapped and joined is not None:
            try:
                with noise():
                    return self._together(joined, surround), size
            except Exception:  # whatever vmap raises where it does not support the model; the loop raises all others
                self._vmapped = False
        with noise():
            return self._one_by_one(samples if joined is None else _singles(joined), surround), size

    def require_mean_loss(
        self, whole: Batch, samples: Sequence[Batch], noise: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Check that the loss of a whole batch is the mean of its samples' own, whose gradients `mean` takes.

        Raises:
            ConfigError: if it is not: the samples' gradients would then train something else.
        """
        joined = _joined(samples)
        singles = list(samples if joined is None else _singles(joined))
        self._model.module.eval()
        with noise(), self._model.unchanged():
            of_all, *apart = (self._loss_by(self._model.module, *batch).item() for batch in (whole, *singles))
        if not math.isclose(of_all, fmean(apart), rel_tol=_SAME_LOSS, abs_tol=_SAME_LOSS):
            raise ConfigError(
                f"clip_samples: the loss of a batch is {of_all:.6g}, but that of its samples {fmean(apart):.6g} on "
                "average",
                remedy="return the plain mean over samples that do not depend on each other. Weights must multiply "
                "each sample's loss",
                code="clipping.loss-not-a-mean",
            )

    def _together(self, batch: Batch, surround: _Surround) -> Tensor:
        """By vmap over the model, with parameters of its own for each sample.

        `torch.func.grad` would do, but its first call imports a compiler, for seconds.
        """
        total = torch.zeros_like(self._model.gradient)
        losses = torch.zeros((), device=total.device)
        for part in torch.split(torch.arange(samples_in(batch)), self._chunk(batch)):
            own = {
                name: parameter.detach().expand(len(part), *parameter.shape).requires_grad_()
                for name, parameter in self._model.named.items()
            }
            with surround(int(part[0])):
                # vmap's draws follow a sample's position in the batch, which depends on the other samples.
                of_each = vmap(self._loss_of_one, randomness="different" if self._private is None else "error")
                values = of_each(own, rows(batch, part))
                gradients = torch.autograd.grad(
                    values.sum(), list(own.values()), allow_unused=True, materialize_grads=True
                )
            found = [each.reshape(len(part), -1).float() for each in gradients]
            scale = self._scale(torch.stack([each.square().sum(1) for each in found]).sum(0).sqrt())
            if not scale.all():
                found = [each.nan_to_num(0, 0, 0) for each in found]
            total += torch.cat([scale @ each for each in found])
            losses += values.detach().sum()
        self._model.gradient.copy_(total)
        return losses

    def _loss_of_one(self, parameters: dict[str, Tensor], sample: Batch) -> Tensor:
        """The loss of one sample without its batch dimension, with these parameters."""

        def module(*args: object, **kwargs: object) -> Any:  # noqa: ANN401  as the model returns them
            return functional_call(self._model.module, parameters, args, kwargs)

        loss = self._loss_by(module, *map_tensors(lambda parts: parts[0][None], sample))
        require_scalar(loss)
        return loss.reshape(())

    def _loss_by(self, module: Callable[..., Any], features: Batch, labels: Batch) -> Tensor:
        with torch.autocast(self._model.vector.device.type, torch.bfloat16, enabled=self._autocast):
            return self._loss(call(module, features), labels)

    def _one_by_one(self, samples: Iterable[Batch], surround: _Surround) -> Tensor:
        total = torch.zeros_like(self._model.gradient)
        losses = torch.zeros((), device=total.device)
        for position, (features, labels) in enumerate(samples):
            with surround(position):
                losses += self._model.accumulate([self._loss_by(self._model.module, features, labels)])
            if scale := self._scale(torch.linalg.vector_norm(self._model.gradient)):
                total += scale * self._model.gradient
        self._model.gradient.copy_(total)
        return losses

    def _scale(self, norms: Tensor) -> Tensor:
        """The factor of each gradient, from its norm. It is 0 for a gradient with NaN or infinity."""
        tiny = torch.finfo(torch.float32).tiny
        lost = math.sqrt(len(self._model.vector) * tiny)  # by squares that underflow
        scale = (self._norm / (norms + lost)).clamp(max=1.0)
        return scale.where(scale >= tiny, 0)  # rounding may have doubled a smaller one

    def _chunk(self, batch: Batch) -> int:
        """Samples computed at once. It depends on shapes alone, so that a restarted node adds in the same order."""
        numbers: list[int] = []
        map_tensors(lambda parts: numbers.append(parts[0][:1].numel()), batch)
        held = 3 * self._model.vector.numel() + _ACTIVATIONS_PER_FEATURE * sum(numbers)
        return max(1, min(-(-samples_in(batch) // self._parts), CHUNK_NUMBERS_MAX // held))


def _joined(samples: Sequence[Batch]) -> Batch | None:
    """All samples as one batch with a row for each; None if they differ in shape, or are no tensors."""
    try:
        if len(samples) == 1:
            return samples[0] if samples_in(samples[0]) else None
        if samples and all(samples_in(sample) == 1 for sample in samples):
            return map_tensors(torch.cat, *samples)
    except (ConfigError, RuntimeError):
        pass
    return None


def _singles(batch: Batch) -> Iterator[Batch]:
    return (rows(batch, number) for number in torch.split(torch.arange(samples_in(batch)), 1))


def _require_independent_samples(model: FlatModel) -> None:
    for name, layer in model.module.named_modules():
        if isinstance(layer, _BatchNorm) and layer not in model.kept_in_evaluation:
            raise ConfigError(
                f"clip_samples: layer {name or 'BatchNorm'} normalises each sample by the others of its batch, so no "
                "gradient belongs to one sample",
                remedy="use GroupNorm or LayerNorm, or keep the layer in evaluation mode",
                code="clipping.batch-norm",
            )
