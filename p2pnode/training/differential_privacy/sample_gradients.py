"""Clips the gradient of each sample before the mean is taken, so that no single sample can move the mean far.

Clipping only the mean would bound no sample: one sample with a huge gradient could still decide the mean's direction.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from statistics import fmean
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call, vmap
from torch.nn.modules.batchnorm import _BatchNorm

from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch, call, map_tensors, rows, samples_in
from p2pnode.training.datasets.randomness import seed_torch
from p2pnode.training.devices import CPU
from p2pnode.training.differential_privacy.isolation import Snapshot
from p2pnode.training.differential_privacy.precision import true_float32
from p2pnode.training.differential_privacy.private_gradients import PrivateSums
from p2pnode.training.evaluation.scoring import BatchLoss
from p2pnode.training.parameters.flat_model import FlatModel, require_scalar
from p2pnode.training.parameters.methods import set_mode

CHUNK_NUMBERS_MAX = 2**26
"""The gradients and activations of samples that are computed together may hold this many numbers (256 MiB)."""

_LARGE_TENSOR = 2**16
"""If the parameters have so many numbers on average, a CPU is faster with one sample at a time than with vmap."""

_PRIVATE_NORM_MIN = 1e-30
"""This is the smallest clipping norm that private training accepts.

Far below it, float32 rounds a clipped gradient up by more than the noise covers.
"""

_SAME_LOSS = 1e-3
"""Two losses count as equal within this relative or absolute difference, which leaves room for mixed precision."""

_ACTIVATIONS_PER_FEATURE = 64
"""The memory estimate assumes that the backward pass keeps at most this many activations per input number.

LeNet keeps 60.
"""

type _Surround = Callable[[int], AbstractContextManager[None]]
"""Such a function takes the position of a pass's first sample, and returns the context in which the pass runs."""


class SampleGradients:
    """This class computes a batch's gradient from those of its single samples, each clipped to the L2 norm `norm`.

    Each sample goes through the model and the loss as a batch of its own, so its gradient depends on no other sample. A
    gradient with NaN or infinity counts as zero. In private training, each sample also finds the model as it was before
    all other samples, and has its own seed for torch. A private model with dropout therefore takes its samples one by
    one.

    Args:
        model: the model at its present parameters, in training mode. Its `gradient` receives the result.
        loss: a function of (outputs, labels) that returns the mean loss over a batch.
        norm: the largest L2 norm C that a sample's gradient may have. It is positive.
        parts: the number of parts, at least 1, in which a batch is computed to save memory. Large batches are split in
            any case.
        private: the source of the noise that is added to the sum, or None for clipping without privacy.
        autocast: true to compute the gradients in mixed precision with bfloat16.

    Raises:
        ConfigError: if a layer normalizes over the batch, or the norm is too small for private training.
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
        is_large = model.vector.is_cpu and len(model.vector) >= _LARGE_TENSOR * len(model.named)
        # vmap would bypass the backward hooks of the parameters, so a model with such hooks takes the loop.
        self._vmapped = not (is_large or any(each._backward_hooks for each in model.named.values()))

    def mean(
        self,
        number: int,
        samples: Sequence[Batch],
        noise: Callable[[], AbstractContextManager[None]],
        seeds: Sequence[int] = (),
    ) -> Tensor | None:
        """Sets the model's gradient to the mean of the samples' clipped gradients, and returns the samples' mean loss.

        In private training the gradient also gets noise, and the method returns None. The number of samples then varies
        and is itself private, so the sum is divided by the expected number.

        Args:
            number: the number of the gradient, counted from 0 over the whole run.
            samples: pairs of (features, labels). There is either one pair with a row for each sample, or one pair for
                each sample. In private training there may be none.
            noise: a function that returns a context in which the layers' randomness, such as dropout, is seeded.
            seeds: one seed for each sample. Only private training uses them.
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

        with true_float32():
            self._add_up(samples, nullcontext, isolated)
        self._private.add_noise(number, self._model.gradient, self._norm)
        self._model.gradient.div_(self._private.budget.batch)
        return None

    def _add_up(
        self, samples: Sequence[Batch], noise: Callable[[], AbstractContextManager[None]], surround: _Surround
    ) -> tuple[Tensor, int]:
        """Sets the model's gradient to the sum of the samples' clipped gradients.

        Returns:
            The sum of the samples' losses, and the number of samples.
        """
        joined = _joined(samples)
        size = len(samples) if joined is None else samples_in(joined)
        if self._vmapped and joined is not None:
            try:
                with noise():
                    return self._together(joined, surround), size
            except Exception:
                # vmap may raise anything for a model that it does not support. The loop raises any real error again.
                self._vmapped = False
        with noise():
            return self._one_by_one(samples if joined is None else _singles(joined), surround), size

    def require_mean_loss(
        self, whole: Batch, samples: Sequence[Batch], noise: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Checks that the loss of a whole batch equals the mean of the losses that its samples have one by one.

        Args:
            whole: the batch, as one pair of (features, labels).
            samples: the same samples, in the form in which `mean` takes them.
            noise: a function that returns a context in which the layers' randomness is seeded.

        Raises:
            ConfigError: if the two differ. The gradients of single samples would then optimize another objective.
        """
        joined = _joined(samples)
        singles = list(samples if joined is None else _singles(joined))
        set_mode(self._model.module, training=False)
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
        """Sets the model's gradient to the sum of the samples' clipped gradients, which it computes by vmap.

        It returns the sum of the samples' losses.

        Each sample gets its own view of the parameters, so one backward pass gives a gradient for each sample.
        `torch.func.grad` could do the same, but its first call takes seconds to import a compiler.
        """
        total = torch.zeros_like(self._model.gradient)
        losses = torch.zeros((), device=total.device)
        for part in torch.split(torch.arange(samples_in(batch), device=CPU), self._chunk(batch)):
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
            if not (scale.is_cpu and scale.all()):  # The test would make the host wait for a GPU.
                found = [each.nan_to_num(0, 0, 0) for each in found]
            total += torch.cat([scale @ each for each in found])
            losses += values.detach().sum()
        self._model.gradient.copy_(total)
        return losses

    def _loss_of_one(self, parameters: dict[str, Tensor], sample: Batch) -> Tensor:
        """Returns the scalar loss of one sample, which has no batch dimension, under the given parameters."""

        def module(*args: object, **kwargs: object) -> Any:  # noqa: ANN401  as the model returns them
            return functional_call(self._model.module, parameters, args, kwargs)

        loss = self._loss_by(module, *map_tensors(lambda parts: parts[0][None], sample))
        require_scalar(loss)
        return loss.reshape(())

    def _loss_by(self, module: Callable[..., Any], features: Batch, labels: Batch) -> Tensor:
        with torch.autocast(self._model.vector.device.type, torch.bfloat16, enabled=self._autocast):
            return self._loss(call(module, features), labels)

    def _one_by_one(self, samples: Iterable[Batch], surround: _Surround) -> Tensor:
        """Sets the model's gradient to the sum of the samples' clipped gradients, which it computes in a loop.

        It returns the sum of the samples' losses.
        """
        total = torch.zeros_like(self._model.gradient)
        losses = torch.zeros((), device=total.device)
        for position, (features, labels) in enumerate(samples):
            with surround(position):
                losses += self._model.accumulate([self._loss_by(self._model.module, features, labels)])
            # `vector_norm` loses the small squares of a long vector on a CPU, and would clip too little.
            scale = self._scale((gradient := self._model.gradient).square().sum().sqrt())
            total.addcmul_(gradient if scale.is_cpu and scale else gradient.nan_to_num_(0, 0, 0), scale)
        self._model.gradient.copy_(total)
        return losses

    def _scale(self, norms: Tensor) -> Tensor:
        """Returns the clipping factor in [0, 1] for each sample's gradient, given the L2 norms of these gradients.

        The factor is 0 for a gradient with NaN or infinity.
        """
        tiny = torch.finfo(torch.float32).tiny
        # Squares that underflow make a computed norm too small by at most this much, so it is added to the norm.
        lost = math.sqrt(len(self._model.vector) * tiny)
        scale = (self._norm / (norms + lost)).clamp(max=1.0)
        # A factor below the smallest normal float becomes 0, because rounding may have doubled it.
        return scale.where(scale >= tiny, 0)

    def _chunk(self, batch: Batch) -> int:
        """Returns how many samples of the batch are computed at once, so that they fit into the memory limit.

        The number depends only on shapes, so a restarted node adds the gradients in the same order.
        """
        numbers: list[int] = []
        map_tensors(lambda parts: numbers.append(parts[0][:1].numel()), batch)
        held = 3 * self._model.vector.numel() + _ACTIVATIONS_PER_FEATURE * sum(numbers)
        return max(1, min(-(-samples_in(batch) // self._parts), CHUNK_NUMBERS_MAX // held))


def _joined(samples: Sequence[Batch]) -> Batch | None:
    """Returns the samples as one batch with a row for each sample.

    The result is None if there are no samples, if they differ in shape, or if they do not consist of tensors.
    """
    try:
        if len(samples) == 1:
            return samples[0] if samples_in(samples[0]) else None
        if samples and all(samples_in(sample) == 1 for sample in samples):
            return map_tensors(torch.cat, *samples)
    except ConfigError, RuntimeError:
        pass
    return None


def _singles(batch: Batch) -> Iterator[Batch]:
    """Returns an iterator over the samples of a batch, each as a batch of one row."""
    return (rows(batch, number) for number in torch.split(torch.arange(samples_in(batch), device=CPU), 1))


def _require_independent_samples(model: FlatModel) -> None:
    """Raises ConfigError if a BatchNorm layer would mix the samples, because it is not kept in evaluation mode."""
    for name, layer in model.module.named_modules():
        if isinstance(layer, _BatchNorm) and layer not in model.kept_in_evaluation:
            raise ConfigError(
                f"clip_samples: layer {name or 'BatchNorm'} normalises each sample by the others of its batch, so no "
                "gradient belongs to one sample",
                remedy="use GroupNorm or LayerNorm, or keep the layer in evaluation mode",
                code="clipping.batch-norm",
            )
