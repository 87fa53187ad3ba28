"""Finds out whether a model is no better than a constant answer, by watching an evaluation that takes place anyway.

A lower loss than the initial one shows nothing, because a dead network still learns its last bias. A higher loss than
the best constant's shows nothing either: at a site with almost only one class, a constant beats a sound common model.
So a classifier must also fail to follow the labels, which does not depend on the shares of the classes.

The labels come from the calls of torch's losses. With any other loss, only outputs that never vary can be recognized.
"""

import inspect
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pnode.training.datasets.batches import Batch, tensors_in
from p2pnode.training.devices import widest_float

_CLASSES = (functional.cross_entropy, functional.nll_loss)
_LOSSES = (*_CLASSES, functional.binary_cross_entropy_with_logits, functional.binary_cross_entropy, functional.mse_loss)

_ENOUGH = 20
"""A finding needs so many samples. One that rests on classes needs so many outside the commonest class."""

_BETTER = 0.01
"""A model beats the best constant if its squared error, which for classes is the Brier score, is this share lower."""

_SEPARATION = 0.2
"""The probability of a class follows the labels if it is so many standard deviations higher for the samples of that
class, which is an AUC of about 0.56."""

_ODDS = 0.05
"""Its odds must also be this share higher. A model whose weights have vanished may still rank the samples."""

_SAME_LOSS = 0.01
"""A reported loss is the cross-entropy that the watch has seen if they differ by at most this share."""

_ROUNDING, _SCORED_ROUNDING = 1e-6, 1e-4
"""Outputs are the same up to this relative difference. Those that a loss gets may have passed more arithmetic."""

_CHUNK = 2**18
"""About this many outputs are copied at a time. Those of a language model may fill most of the memory."""

_SAMPLE_MAX, _TOTAL_MAX = 2**21, 2**26
"""The watch reads at most so many outputs of one sample and of all, which bounds its memory and its time."""


class AnswerWatch(TorchFunctionMode):
    """Inside this context, the arguments of torch's losses are summed up. The caller adds the model's outputs.

    The watch never raises an exception, and the host waits for a GPU only for its results.
    """

    def __init__(self) -> None:
        super().__init__()
        self._sums: dict[tuple[object, int], _Sums] = {}
        self._first: list[Tensor] = []
        self._first_scored: dict[object, Tensor] = {}
        self._varies: Tensor | bool = False
        self._outputs, self._read, self._has_failed = 0, 0, False

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> object:
        result = function(*args, **(kwargs or {}))
        if not _is_recorded() and function in _LOSSES and self._read < _TOTAL_MAX:
            with self._guarded():
                given = inspect.signature(function).bind(*args, **(kwargs or {})).arguments
                if self._first and given["input"].shape[1:].numel() == self._first[0].numel():
                    self._note_scored(function, given["input"])
                for answers, labels, counted in _rows(function, given):
                    self._sums.setdefault((function, labels.shape[1]), _Sums(function)).add(answers, labels, counted)
                    self._read += answers.numel()
                    if self._read >= _TOTAL_MAX:
                        break
        return result

    def _note_scored(self, loss: object, outputs: Tensor) -> None:
        """Notes if the samples that losses get differ. Those that the caller adds may be only of a warm-up."""
        if _is_plain(outputs):
            first = self._first_scored.setdefault(loss, outputs[0].flatten().clone())
            for extreme in outputs.aminmax(dim=0):
                is_same = extreme.flatten().isclose(first, _SCORED_ROUNDING, _SCORED_ROUNDING).all()
                self._varies = self._varies | ~is_same

    def add_outputs(self, outputs: Batch) -> None:
        """Compares each sample's outputs in this batch with those of the first sample."""
        if _is_recorded() or self._varies is True:
            return
        with self._guarded():
            tensors = [each for each in tensors_in(outputs) if _is_plain(each) and each.is_floating_point()]
            self._first = self._first or [each[0].clone() for each in tensors]
            if not tensors or [each.shape[1:] for each in tensors] != [each.shape for each in self._first]:
                self._varies = True
                return
            self._outputs += min(map(len, tensors))
            for each, first in zip(tensors, self._first, strict=True):
                for extreme in each.aminmax(dim=0):
                    self._varies = self._varies | ~extreme.isclose(first, _ROUNDING, 0).all()

    def finding(self) -> str:
        """Returns what shows that the model is no better than a constant answer, or else an empty text."""
        with self._guarded():
            if self._has_failed:
                return ""
            # Where all labels are the same, a sound model may saturate.
            has_one_label = any(not sums.labels_vary for sums in self._sums.values())
            if self._outputs >= _ENOUGH and not self._varies and not has_one_label:
                return "it gives the same output for every test sample"
            found = [sums.finding() for sums in self._sums.values()]
            if found and all(found):
                return found[0]
        return ""

    def constant_loss(self, loss: float) -> float:
        """Returns the best constant answer's loss if the model's `loss` is a plain cross-entropy, and otherwise NaN."""
        with self._guarded():
            for own, constant in (sums.cross_entropies() for sums in self._sums.values()):
                if math.isclose(own, loss, rel_tol=_SAME_LOSS) and not self._has_failed:
                    return constant
        return math.nan

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            with torch.no_grad():
                yield
        except Exception:  # The user's tensors may be of any kind, and a verdict is not worth the score.
            self._has_failed = True


def _is_recorded() -> bool:
    """Returns whether torch records the present calls for a graph, which the watch's own operations must not enter."""
    return torch.compiler.is_compiling() or bool(torch.jit.is_tracing())


def _is_plain(tensor: Tensor) -> bool:
    """Returns whether a tensor has samples, and is no subclass. Reading a sharded one would involve the other ranks."""
    return type(tensor) is Tensor and tensor.dim() > 0 and tensor.numel() > 0


def _rows(loss: object, given: Mapping[str, Any]) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yields the answers and the labels of one call as (rows, columns), and whether each row counts as (rows, 1).

    For classes, both are probabilities. A call yields nothing if a mask may hide some labels, or if it is too large.
    """
    outputs, targets, has_classes = given["input"], given["target"], loss in _CLASSES
    may_be_masked = given.get("reduction") == "none" or (not has_classes and given.get("weight") is not None)
    if may_be_masked or not (_is_plain(outputs) and _is_plain(targets)):
        return
    if outputs.dim() < 2 if has_classes else outputs.shape != targets.shape:
        return
    if not has_classes and outputs.dim() != 2:
        outputs, targets = outputs.reshape(-1, 1), targets.reshape(-1, 1)
    if outputs[0].numel() > _SAMPLE_MAX:
        return
    size, wide = max(1, _CHUNK // outputs[0].numel()), widest_float(outputs.device)
    for some, wanted in zip(outputs.split(size), targets.split(size), strict=True):
        answers = some.movedim(1, -1).flatten(0, -2).to(wide)
        if wanted.shape == some.shape:
            labels = wanted.movedim(1, -1).flatten(0, -2)
            counted = torch.ones_like(labels[:, :1])
        else:
            labels = wanted.reshape(-1, 1) == torch.arange(answers.shape[1], device=wanted.device)
            counted = wanted.reshape(-1, 1) != given.get("ignore_index", -100)
        if has_classes:
            answers = answers.softmax(1)
        elif loss is functional.binary_cross_entropy_with_logits:
            answers = answers.sigmoid()
        yield answers, labels.to(wide), counted.to(wide)


class _Sums:
    """Holds the first and second moments of each column. They are taken around the first row, against cancellation."""

    def __init__(self, loss: object) -> None:
        self._has_classes, self._has_numbers = loss in _CLASSES, loss is functional.mse_loss
        self._origin: tuple[Tensor, Tensor] | None = None

    def add(self, answers: Tensor, labels: Tensor, counted: Tensor) -> None:
        if self._origin is None:
            self._origin = answers[0].clone(), labels[0].clone()
            self._rows, self._totals = counted.new_zeros(()), counted.new_zeros(8, labels.shape[1])
        x, y = answers - self._origin[0], labels - self._origin[1]
        terms = x, y, x * x, y * y, x * y, (answers - labels).square(), labels, self._surprise(answers, labels)
        self._rows = self._rows + counted.sum()
        self._totals = self._totals + torch.stack([(each * counted).sum(0) for each in terms])

    @property
    def labels_vary(self) -> bool:
        return bool(self._totals[3].any())

    def _surprise(self, answers: Tensor, labels: Tensor) -> Tensor:
        """Returns each column's part of the cross-entropy. torch's binary losses take the mean of the columns."""
        if self._has_classes:
            return -labels.xlogy(answers)
        return -(labels.xlogy(answers) + (1 - labels).xlogy(1 - answers)) / labels.shape[-1]

    def _is_telling(self, shares: Tensor) -> bool:
        share = 1 if self._has_numbers else min(1 - float(shares.max()), float(shares.sum()))
        return float(self._rows) * share >= _ENOUGH

    def cross_entropies(self) -> tuple[float, float]:
        """Returns that of the answers and that of the best constant. Numbers and too few samples give NaN."""
        *_, shares, surprise = self._totals.cpu() / float(self._rows)
        if self._has_numbers or not self._is_telling(shares):
            return math.nan, math.nan
        return float(surprise.sum()), float(self._surprise(shares, shares).sum())

    def finding(self) -> str:
        x, y, xx, yy, xy, errors, shares, _ = self._totals.cpu() / float(self._rows)
        spread, variance = (xx - x * x).clamp(min=0).sqrt(), yy - y * y
        error, constant = float(errors.sum()), float(variance.sum())
        if not (self._is_telling(shares) and error >= (1 - _BETTER) * constant > 0):
            return ""
        figures = f"{error:.3g}, against {constant:.3g} for the best constant"
        assert self._origin is not None
        mean = x + self._origin[0].cpu()
        if self._has_numbers:
            offset = float((mean - shares).norm())
            is_shifted = error - offset**2 < (1 - _BETTER) * constant
            shift = f". It would be better after a shift by its mean error here, of size {offset:.3g}" * is_shifted
            return f"its squared error is {figures}{shift}"
        needed = torch.maximum(_SEPARATION * spread, _ODDS * mean * (1 - mean))
        follows = (xy - x * y).sum() > (variance * needed).sum()
        return "" if follows else f"its answers hardly follow the labels, and its Brier score is {figures}"
