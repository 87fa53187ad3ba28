"""Scores a model on test samples: its mean loss, metrics or the accuracy, and the perplexity of a language model.

Shapes do not say where the classes are, or which labels are padding. The loss does: most losses call one of torch's
own, with outputs and labels in its form. So the accuracy counts what that call receives.
"""

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pnode.errors import ConfigError, UserCodeError
from p2pnode.extensions.user_code import describe_error, user_code_errors
from p2pnode.training.datasets.batches import Batch, call, is_finite, tensors_in
from p2pnode.training.evaluation.metrics import Metric as Metric
from p2pnode.training.evaluation.metrics import Metrics

_Call: TypeAlias = tuple[Any, dict[str, Any], Tensor]

BatchLoss: TypeAlias = Callable[[Any, Any], Tensor]
"""(outputs, labels) → the mean loss over the batch, a differentiable scalar."""

_CLASSES = {functional.cross_entropy, functional.nll_loss, functional.multi_margin_loss}
_BINARY = {functional.binary_cross_entropy_with_logits: 0.0, functional.binary_cross_entropy: 0.5}
"""Losses of two classes with one output, and the output between them."""


@dataclass(frozen=True)
class Evaluation:
    """The quality on `samples` test samples, ≥ 1.

    Args:
        accuracy: the first metric; without one the share of correct labels, in [0, 1]. NaN if the metric failed.
        loss: the mean over the samples.
        failure: why there is no accuracy; empty if there is one.
        metrics: the user's metrics by name, or else `accuracy`; and `perplexity`, for a language model.
        averaged: whether a metric function is a mean over parts of the samples; see `Metrics`.
        metric_only: whether the user gave a metric, and a loss function that states NaN for finite outputs. That
            says "no loss", as for a detector, and is no fault of the model. A NaN that it computes is one.
    """

    accuracy: float
    loss: float
    samples: int
    failure: str = ""
    metrics: Mapping[str, float] = field(default_factory=dict)
    averaged: bool = False
    metric_only: bool = False
    error: ConfigError | None = field(default=None, compare=False, repr=False)
    """This error has `failure` as its message, for a caller that refuses the task. It is None without a failure."""


class Scorer:
    """Scores test samples, batch by batch.

    Args:
        metric: None for the accuracy.
        tokens: see `vocabulary`.
    """

    def __init__(self, loss: BatchLoss, metric: Metric | None, tokens: int = 0) -> None:
        self._loss = loss
        self._vocabulary = tokens
        self._total: Tensor | float = 0.0
        self._right: Tensor | int = 0
        self._samples = self._counted = self._tokens = 0
        self._surprise = 0.0
        self._failure: ConfigError | None = None
        self._metrics: Metrics | None = None
        self._metric_only = metric is not None
        if metric is not None:
            with self._users_metric():
                self._metrics = Metrics(metric)

    def add(self, module: nn.Module, features: Batch, labels: Batch, samples: int) -> None:
        # A model that receives its labels may compute the loss itself.
        within = _TorchLosses()
        with nullcontext() if isinstance(features, Tensor) else within:
            outputs = call(module, features)
        if self._metrics is None or self._vocabulary:
            loss, judged = _judged(self._loss, outputs, labels, within.calls)
            if judged is not None:
                (function, given, _), right, counted = judged
                self._right, self._counted = self._right + right[counted].sum(), self._counted + int(counted.sum())
                if function in (functional.cross_entropy, functional.nll_loss) and counted.numel() > samples:
                    self._add_tokens(function, given["input"].detach(), given["target"], counted)
        else:
            loss = self._loss(outputs, labels)
        if self._metrics is not None and not self._failure:
            with self._users_metric():
                self._metrics.add(outputs, labels, samples)
        if self._metric_only:
            self._metric_only = _means_no_loss(loss, self._loss, outputs, labels)
        self._total = self._total + loss.detach().double() * samples
        self._samples += samples

    def result(self) -> Evaluation:
        """The evaluation of all batches so far. Whatever the metric raises is a part of it."""
        found: dict[str, float] = {}
        if self._metrics is not None and not self._failure:
            with self._users_metric():
                found = self._metrics.result()
        elif self._counted and not self._failure:
            found = {"accuracy": int(self._right) / self._counted}
        quality, error = next(iter(found.values()), math.nan), None if found else self._failure or _missing_metric()
        if self._tokens:
            found.setdefault("perplexity", torch.tensor(self._surprise / self._tokens).exp().item())
        averaged = self._metrics is not None and self._metrics.parts > 1
        loss = float(self._total) / self._samples
        return Evaluation(quality, loss, self._samples, str(error or ""), found, averaged, self._metric_only, error)

    def _add_tokens(self, function: Callable[..., Tensor], outputs: Tensor, labels: Tensor, counted: Tensor) -> None:
        """Each token counts alike, without the loss's weights and smoothing."""
        if outputs.shape[1] == self._vocabulary and not labels.is_floating_point():
            self._surprise += function(outputs.float(), labels.where(counted, -100), reduction="sum").item()
            self._tokens += int(counted.sum())

    @contextmanager
    def _users_metric(self) -> Iterator[None]:
        try:
            with user_code_errors():
                yield
        except Exception as error:  # of the user's code
            why = str(error) if isinstance(error, UserCodeError) else describe_error(error)
            self._failure = ConfigError(
                f"metric: it fails: {why}",
                remedy="return one number for (outputs, labels), or a dict of them",
                code="metric.failed",
            )


def _missing_metric() -> ConfigError:
    """Returns the error for a task that has no metric, and whose loss does not show how to compute an accuracy."""
    return ConfigError(
        "metric is missing: the loss does not say which outputs are right",
        remedy="add metric=, a function of (outputs, labels) that returns a number, higher if better, such as lambda "
        "outputs, labels: -(outputs - labels).abs().mean()",
        code="metric.missing",
    )


def vocabulary(module: nn.Module) -> int:
    """The number of tokens that a language model both embeds and predicts; 0 for any other model."""
    embedded = {layer.num_embeddings for layer in module.modules() if isinstance(layer, nn.Embedding)}
    predicted = {layer.out_features for layer in module.modules() if isinstance(layer, nn.Linear)}
    return max(embedded & predicted, default=0)


def judge(
    loss: BatchLoss,
    outputs: Any,  # noqa: ANN401  as the model returns them
    labels: Batch,
    within: Sequence["_Call"] = (),
) -> tuple[Tensor, Tensor | None]:
    """The loss, and whether each label that it counts is predicted, (n,) bool; None if the loss does not say.

    Args:
        within: calls of torch's losses by the model, which count if the loss makes none.
    """
    value, judged = _judged(loss, outputs, labels, within)
    return value, None if judged is None else judged[1][judged[2]]


def _judged(
    loss: BatchLoss, outputs: Batch, labels: Batch, within: Sequence[_Call]
) -> tuple[Tensor, tuple[_Call, Tensor, Tensor] | None]:
    """The loss; and its one call of torch's, whether each label is predicted, and whether it counts."""
    loss = _uncompiled(loss)
    with _TorchLosses() as seen:
        value = loss(outputs, labels)
    calls = seen.calls or within
    if len(calls) != 1:
        return value, None
    function, given, _ = calls[0]
    found = _compare(function, given)
    if found is None:
        return value, None
    right, counted = found
    if given["reduction"] == "none" and seen.calls:  # the user's loss may leave out some places afterwards
        rising, falling = (_used(loss, outputs, labels, ends) for ends in ((1, 2), (2, 1)))
        if torch.equal(rising, falling):  # else it picks the hardest ones, and all count
            counted = counted & rising
    return value, (calls[0], right, counted)


def _uncompiled(loss: BatchLoss) -> BatchLoss:
    """A compiled function hides its calls of torch."""
    return getattr(loss, "_torchdynamo_orig_callable", loss)


def _means_no_loss(value: Tensor, loss: BatchLoss, outputs: Batch, labels: Batch) -> bool:
    """Whether the loss function's value is a NaN that it wrote itself or keeps as a constant, for finite outputs."""
    tensors = list(tensors_in(outputs))
    if not (value.isnan() and all(map(is_finite, tensors))):
        return False
    with _WrittenNaN() as written:
        again = _uncompiled(loss)(outputs, labels)
    return written.seen or (again is value and bool(tensors))  # outputs of an unknown form may hold this value


def _used(loss: BatchLoss, outputs: Any, labels: Batch, ends: tuple[float, float]) -> Tensor:  # noqa: ANN401
    """Which single places the loss would use if their own losses went from one end to the other in order."""
    with torch.enable_grad(), _TorchLosses(ends) as seen:
        total = loss(outputs, labels)
        places = seen.calls[0][2]
        if not total.requires_grad:
            return torch.ones_like(places, dtype=torch.bool)
        used: Tensor = torch.autograd.grad(total.sum(), places)[0] != 0
        return used


def _compare(function: object, given: Mapping[str, Any]) -> tuple[Tensor, Tensor] | None:
    """Whether each label is predicted, and whether the loss counts it. None if several outputs may be one answer."""
    outputs, labels, weight = given["input"], given["target"], given["weight"]
    if function in _BINARY:
        if labels.dim() > 1 and labels.shape[1] > 1:
            return None
        counted = torch.ones_like(labels, dtype=torch.bool) if weight is None else (weight != 0).expand_as(labels)
        return (outputs > _BINARY[function]) == (labels > 0.5), counted
    classes = min(1, outputs.dim() - 1)
    guess = outputs.argmax(classes)
    if labels.is_floating_point():
        return guess == labels.argmax(classes), labels.sum(classes) != 0
    counted = labels != given.get("ignore_index", -100)
    if weight is not None:
        counted = counted & (weight[labels.where(counted, 0)] != 0)
    return guess == labels, counted


class _TorchLosses(TorchFunctionMode):
    """Records the calls of torch's losses inside, as (function, arguments, result).

    Args:
        ends: replace results of single places by evenly spaced numbers between these, which require a gradient.
    """

    def __init__(self, ends: tuple[float, float] | None = None) -> None:
        super().__init__()
        self.calls: list[_Call] = []
        self._ends = ends

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> object:
        result = function(*args, **(kwargs or {}))
        if function in _CLASSES or function in _BINARY:
            given = inspect.signature(function).bind(*args, **(kwargs or {}))
            given.apply_defaults()
            if self._ends is not None:
                spaced = torch.linspace(*self._ends, result.numel(), device=result.device)
                result = spaced.to(result.dtype).view(result.shape).requires_grad_()
            self.calls.append((function, given.arguments, result))
        return result


class _WrittenNaN(TorchFunctionMode):
    """Notices if a call of torch inside receives the number NaN, as `torch.tensor(torch.nan)` does."""

    seen = False

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> object:
        for given in (*args, *(kwargs or {}).values()):
            numbers = given if isinstance(given, list | tuple) else [given]
            self.seen |= any(isinstance(one, float) and math.isnan(one) for one in numbers)
        return function(*args, **(kwargs or {}))
