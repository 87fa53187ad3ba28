"""Scores a model on test samples: its mean loss, the user's metrics or the accuracy, and a language model's perplexity.

The shapes of the outputs do not say which dimension holds the classes, or which labels are padding. The loss does: most
losses call one of torch's loss functions, with outputs and labels in its standard form. So the accuracy is computed
from the arguments of that call.
"""

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pnode.errors import ConfigError, UserCodeError
from p2pnode.extensions.user_code import describe_error, user_code_errors
from p2pnode.training.datasets.batches import Batch, call, is_finite, tensors_in
from p2pnode.training.devices import CPU, widest_float, without_default_gpu
from p2pnode.training.evaluation.metrics import Metric, Metrics

type _Call = tuple[Any, dict[str, Any], Tensor]

type BatchLoss = Callable[[Any, Any], Tensor]
"""Such a function takes (outputs, labels), and returns the mean loss over the batch as a differentiable scalar."""

_CLASSES = {functional.cross_entropy, functional.nll_loss, functional.multi_margin_loss}
_BINARY = {functional.binary_cross_entropy_with_logits: 0.0, functional.binary_cross_entropy: 0.5}
"""This table maps each of torch's binary losses to the threshold above which an output predicts the positive class."""


@dataclass(frozen=True)
class Evaluation:
    """An evaluation holds a model's results on test samples, such as its accuracy or main metric and its loss.

    Args:
        accuracy: the value of the user's first metric. Without a metric, it is the fraction of correctly predicted
            labels, in [0, 1]. It is NaN if it could not be computed.
        loss: the mean loss over the samples.
        samples: the number of test samples, at least 1.
        failure: the reason why there is no accuracy. It is empty if there is one.
        metrics: the values of the user's metrics by name, or else `accuracy`. A language model also has `perplexity`.
        averaged: true if a metric function's result is a mean over parts of the samples; see `Metrics`.
        metric_only: true if the user gave a metric, and a loss function that deliberately returns NaN for finite
            outputs. Such a NaN means "no loss", as for a detector, and is no fault of the model. A NaN that results
            from the loss's arithmetic is a fault.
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
    like_constant: str = field(default="", compare=False, repr=False)
    """This text says what shows that the model is no better than a constant answer. It is empty if nothing does."""
    higher_is_better: bool | None = field(default=True, compare=False, repr=False)
    """This is the direction of the first metric. It is None if the user's metric does not state it."""
    constant_loss: float = field(default=math.nan, compare=False, repr=False)
    """The best constant answer has this loss. It is NaN unless the loss is known to be a plain cross-entropy."""


class Scorer:
    """A scorer runs a model on test batches one by one, and accumulates their loss and metrics into one `Evaluation`.

    Args:
        loss: a function of (outputs, labels) that returns the mean loss over a batch.
        metric: the user's metrics, or None to compute the accuracy.
        tokens: the size of a language model's vocabulary, for its perplexity. It is 0 for any other model.
        watched: whether to compare the model with a constant answer.
    """

    def __init__(self, loss: BatchLoss, metric: Metric | None, tokens: int = 0, *, watched: bool = False) -> None:
        self._loss, self._watch = loss, None
        if watched:
            from p2pnode.training.evaluation.answers import AnswerWatch

            self._loss, self._watch = _uncompiled(loss), AnswerWatch()
        self._vocabulary = tokens
        # The totals stay on the model's device until the result is asked for, so that the host need not wait.
        self._total: Tensor | float = 0.0
        self._surprise: Tensor | float = 0.0
        self._right: Tensor | int = 0
        self._counted: Tensor | int = 0
        self._tokens: Tensor | int = 0
        self._samples = 0
        self._failure: ConfigError | None = None
        self._metrics: Metrics | None = None
        self._metric_only = metric is not None
        if metric is not None:
            with self._users_metric():
                self._metrics = Metrics(metric)

    def add(self, module: nn.Module, features: Batch, labels: Batch, samples: int) -> None:
        """Runs the model on one test batch of `samples` samples, and adds its loss and scores to the totals."""
        # A model that receives its labels may compute the loss itself.
        within, watch = _TorchLosses(), self._watch or nullcontext()
        if isinstance(features, Tensor):
            outputs = call(module, features)
        else:
            with watch, within:
                outputs = call(module, features)
        if self._watch is not None:
            self._watch.add_outputs(outputs)
        if self._metrics is None or self._vocabulary:
            with watch:
                loss, judged = read_predictions(self._loss, outputs, labels, within.calls)
            if judged is not None:
                (function, given, _), right, counted = judged
                self._right, self._counted = self._right + (right & counted).sum(), self._counted + counted.sum()
                if function in (functional.cross_entropy, functional.nll_loss) and counted.numel() > samples:
                    self._add_tokens(function, given["input"].detach(), given["target"], counted)
        else:
            with watch:
                loss = self._loss(outputs, labels)
        if self._metrics is not None and not self._failure:
            with self._users_metric():
                self._metrics.add(outputs, labels, samples)
        if self._metric_only:
            self._metric_only = _means_no_loss(loss, self._loss, outputs, labels)
        self._total = self._total + _widened(loss) * samples
        self._samples += samples

    def result(self) -> Evaluation:
        """Returns the evaluation of all batches that were added so far.

        An exception of the user's metric is not raised, but described in the evaluation's `failure`.
        """
        found: dict[str, float] = {}
        if self._metrics is not None and not self._failure:
            with self._users_metric():
                found = self._metrics.result()
        elif self._counted and not self._failure:
            found = {"accuracy": int(self._right) / int(self._counted)}
        quality, error = next(iter(found.values()), math.nan), None if found else self._failure or _missing_metric()
        if self._tokens:
            mean = float(self._surprise) / int(self._tokens)
            found.setdefault("perplexity", torch.tensor(mean, device=CPU).exp().item())
        averaged = self._metrics is not None and self._metrics.parts > 1
        loss = float(self._total) / self._samples
        failure, constant = str(error or ""), "" if self._watch is None else self._watch.finding()
        higher = self._metrics is None or self._metrics.higher_is_better
        baseline = math.nan if self._watch is None else self._watch.constant_loss(loss)
        return Evaluation(
            quality, loss, self._samples, failure, found, averaged, self._metric_only, error, constant, higher, baseline
        )

    def _add_tokens(self, function: Callable[..., Tensor], outputs: Tensor, labels: Tensor, counted: Tensor) -> None:
        """Adds the negative log-likelihood of a batch's counted tokens to the totals for the perplexity.

        Every token counts equally, without the class weights and the label smoothing of the user's loss. Outputs that
        are not over the model's vocabulary are ignored.
        """
        if outputs.shape[1] == self._vocabulary and not labels.is_floating_point():
            surprise = function(outputs.float(), labels.where(counted, -100), reduction="sum")
            self._surprise, self._tokens = self._surprise + _widened(surprise), self._tokens + counted.sum()

    @contextmanager
    def _users_metric(self) -> Iterator[None]:
        """Catches any exception of the user's metric in the block, and records it as the evaluation's failure."""
        try:
            with user_code_errors(), without_default_gpu():  # A metric gets tensors on the CPU.
                yield
        except Exception as error:  # The user's code may raise anything.
            why = str(error) if isinstance(error, UserCodeError) else describe_error(error)
            self._failure = ConfigError(
                f"metric: it fails: {why}",
                remedy="return one number for (outputs, labels), or a dict of them",
                code="metric.failed",
            )


def _widened(number: Tensor) -> Tensor:
    return number.detach().to(widest_float(number.device))


def _missing_metric() -> ConfigError:
    """Returns the error for a task that has no metric, and whose loss does not show how to compute an accuracy."""
    return ConfigError(
        "metric is missing: the loss does not say which outputs are right",
        remedy="add metric=, a function of (outputs, labels) that returns a number, higher if better, such as lambda "
        "outputs, labels: -(outputs - labels).abs().mean()",
        code="metric.missing",
    )


def vocabulary(module: nn.Module) -> int:
    """Returns the vocabulary size of a language model, and 0 for any other model.

    A model counts as a language model if a linear layer has as many outputs as one of its embeddings has tokens.
    """
    embedded = {layer.num_embeddings for layer in nn.Module.modules(module) if isinstance(layer, nn.Embedding)}
    predicted = {layer.out_features for layer in nn.Module.modules(module) if isinstance(layer, nn.Linear)}
    return max(embedded & predicted, default=0)


def read_predictions(
    loss: BatchLoss, outputs: Batch, labels: Batch, within: Sequence[_Call]
) -> tuple[Tensor, tuple[_Call, Tensor, Tensor] | None]:
    """Computes the loss of a batch, and reads the predictions from its one call of a torch classification loss.

    `within` holds such calls that the model itself made. They are used if the loss makes none.

    Returns:
        The loss, and a triple: that call, a mask of the correctly predicted labels, and a mask of the labels that the
            loss counts. The triple is None unless exactly one call reveals the predictions.
    """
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
    # The user's loss may leave out some labels after the call, for example by a mask for padding.
    if given["reduction"] == "none" and seen.calls:
        rising, falling = (_used(loss, outputs, labels, ends) for ends in ((1, 2), (2, 1)))
        # If the choice depends on the size of the losses, the function picks the hardest labels, and all labels count.
        if torch.equal(rising, falling):
            counted = counted & rising
    return value, (calls[0], right, counted)


def _uncompiled(loss: BatchLoss) -> BatchLoss:
    """Returns the original function of a loss that `torch.compile` has wrapped, and any other loss unchanged.

    A compiled function hides its calls of torch, which the scorer must observe.
    """
    return getattr(loss, "_torchdynamo_orig_callable", loss)


def _means_no_loss(value: Tensor, loss: BatchLoss, outputs: Batch, labels: Batch) -> bool:
    """Returns whether the loss function returned NaN on purpose, to say that this model has no test loss.

    That is the case if the outputs are finite, and the function wrote the NaN itself or keeps it as a constant. `value`
    is the result that the function gave for these outputs and labels.
    """
    tensors = list(tensors_in(outputs))
    if not (value.isnan() and all(map(is_finite, tensors))):
        return False
    with _WrittenNaN() as written:
        again = _uncompiled(loss)(outputs, labels)
    # The same object returned twice is a constant, unless outputs of an unknown form hold that value themselves.
    return written.seen or (again is value and bool(tensors))


def _used(loss: BatchLoss, outputs: Any, labels: Batch, ends: tuple[float, float]) -> Tensor:  # noqa: ANN401
    """Returns a mask of the labels whose unreduced losses contribute to the result of the user's loss function.

    It runs the function with these losses replaced by evenly spaced numbers from `ends[0]` to `ends[1]`, and looks
    which of them get a gradient.
    """
    with torch.enable_grad(), _TorchLosses(ends) as seen:
        total = loss(outputs, labels)
        places = seen.calls[0][2]
        if not total.requires_grad:
            return torch.ones_like(places, dtype=torch.bool)
        used: Tensor = torch.autograd.grad(total.sum(), places)[0] != 0
        return used


def _compare(function: object, given: Mapping[str, Any]) -> tuple[Tensor, Tensor] | None:
    """Compares outputs and labels in the arguments `given` of one call of torch's classification loss `function`.

    Returns:
        A mask of the correctly predicted labels, and a mask of the labels that the loss counts. The result is None for
        a binary loss with several outputs for each sample, because these may together form one answer.
    """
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
    """This context records each call of torch's classification losses in `calls`, as (function, arguments, result).

    Args:
        ends: two numbers, or None. The values that each call returns are replaced by evenly spaced numbers between
            these two, which require a gradient.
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
    """This context sets `seen` if a call of torch receives the Python number NaN, as in `torch.tensor(nan)`."""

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
