"""Corrects a site's draws and its loss for its skew of labels, so that all sites train towards the same model.

A site with n_c samples of class c draws that class in proportion to n_c^0.6; call these shares q. In training only, it
adds log(q_c / π_c) to the logits, where π are the shares of the classes in the whole network. By Bayes' rule, the best
logits are then those for π at every site. So the model needs no correction afterwards, and honest updates lie closer
together, which leaves an attacker less room.

q has a floor. Without one, a site would never say that a sample is not of a class that it lacks.

A full correction also slows learning, because a site then hardly separates its own classes from the others. So if π is
counted from the sites' data, a site goes only half way from the shift of a site with the shares π to its own. The
uncorrected halves roughly cancel in the aggregate. Stated shares, and the risk of one of two classes, are met exactly.

Source: logit adjustment (arXiv 2007.07314), at each site as in FedLC (arXiv 2209.00189).
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from p2pnode.config.class_shares import CLASSES_MAX, FLOOR
from p2pnode.errors import ConfigError
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.evaluation.scoring import BatchLoss

type Shares = tuple[float, ...] | Callable[[], tuple[float, ...]] | None
"""Numbers in proportion to the network's samples: stated, one for each class; or a cheap function that returns those
counted so far. None: equal shares."""

_POWER = 0.6
"""Of the counts in the draws. At 1, sites learn their rare classes slowly; at 0, they memorise a few samples."""

_FLOOR_PER_CLASS = 0.025
"""The floor lowers the probability of a class that many sites lack, so it is less with few classes."""

_UNREPORTED = 0.1
"""The share of a class that only this site knows of, relative to its share here."""

IGNORED = -100
"""The label that torch's losses skip. Any other negative one may be a class, as in ±1."""

_READ_AT_ONCE = 32

_LEAVE_OUT = "or create the network with --no-balance"

_inside = ContextVar("inside", default=False)


def classes_in(labels: Tensor) -> Tensor | None:
    """The class of each sample, (N,) int64, -100 for none. None if the labels are not one class for each sample.

    Args:
        labels: (N,) or (N, 1) whole numbers of any dtype, or (N, K) one-hot rows.
    """
    labels = labels.detach().cpu()
    if labels.dim() == 2 and labels.shape[1] > 1:
        one_hot = ((labels == 0) | (labels == 1)).all() and (labels.sum(1) == 1).all()
        return labels.byte().argmax(1) if one_hot and labels.shape[1] <= CLASSES_MAX else None
    if labels.dim() not in (1, 2) or not labels.numel():
        return None
    classes = labels.flatten().long()
    numbered = (classes == labels.flatten()) & ((classes >= 0) | (classes == IGNORED))
    return classes if numbered.all() and 0 <= classes.max() < CLASSES_MAX else None


def listed_classes(samples: Samples) -> Tensor | None:
    """As `classes_in`, without reading a sample: the labels must be in a tensor, or in the data set's `targets`."""
    try:
        if samples.tensors is not None:
            return classes_in(samples.labels)
        return classes_in(targets) if len(targets := _targets(samples.source)) == len(samples) else None
    except ConfigError, TypeError, ValueError, IndexError, RuntimeError:
        return None


def _targets(data: object) -> Tensor:
    match data:
        case Subset():
            return _targets(data.dataset)[torch.as_tensor(data.indices, device="cpu")]
        case ConcatDataset():
            return torch.cat([*map(_targets, data.datasets)])
        case TensorDataset():
            return data.tensors[-1].cpu()
    return torch.as_tensor(getattr(data, "targets", ()), device="cpu")


def checked_classes(samples: Samples) -> Tensor | None:
    """Returns the `listed_classes` if one sample of each class has its listed label, which a transform may change."""
    if (classes := listed_classes(samples)) is None:
        return None
    firsts = torch.from_numpy(np.unique(classes.numpy(), return_index=True)[1])
    for numbers in torch.split(firsts, _READ_AT_ONCE):
        labels = samples.take(numbers)[1]
        if not isinstance(labels, Tensor) or (read := classes_in(labels)) is None or not read.equal(classes[numbers]):
            return None
    return classes


def require_classes(labels: Tensor | Samples) -> Tensor:
    """As `classes_in`. It reads every sample of a data set that does not list its classes.

    Raises:
        ConfigError: if the labels are not classes.
    """
    if isinstance(labels, Samples) and (classes := checked_classes(labels)) is not None:
        return classes
    try:
        classes = classes_in(labels.labels if isinstance(labels, Samples) else labels)
    except ConfigError:
        classes = None
    if classes is None:
        raise ConfigError(
            f"balance: the labels are not one class for each sample, numbered from 0 to at most {CLASSES_MAX - 1}",
            remedy=f"give such labels, as the last part of a sample or as its 'labels', {_LEAVE_OUT}",
            code="balance.labels-not-classes",
        )
    return classes


def counts_of(classes: Tensor, weights: Tensor | None = None) -> Tensor:
    """The number of samples of each class, or the sum of their weights; float64."""
    known = classes >= 0
    return classes[known].bincount(None if weights is None else weights[known].double(), minlength=1).double()


class Balance:
    """One site's correction.

    Args:
        classes: (s,) from `require_classes`.
        shares: π.
        weights: (s,) ≥ 0, those of the user's own sampler. They keep their proportions within each class.
        floor: of q, relative to that of a site with the network's shares; see `Training.balance_floor`.

    Attributes:
        counts: the site's samples of each class.
        weights: (s,) float64, how often to draw each sample, relative to the others. 0 for one without a class.
    """

    def __init__(
        self, classes: Tensor, shares: Shares = None, weights: Tensor | None = None, floor: float | None = None
    ) -> None:
        self.counts, masses = counts_of(classes), counts_of(classes, weights)
        if not masses.any():
            raise ConfigError(
                "balance: none of this site's samples has a class",
                remedy=f"label them, {_LEAVE_OUT}",
                code="balance.no-labelled-samples",
            )
        own = (classes >= 0).double() * (1 if weights is None else weights)
        self._drawn = masses**_POWER
        self.weights = torch.where(own > 0, own * (self._drawn / masses)[classes.clamp(min=0)], 0)
        self.shares, self.floor = shares, floor or FLOOR
        self._last: tuple[object, Tensor] | None = None

    @property
    def was_used(self) -> bool:
        """Whether any logits have been adjusted."""
        return self._last is not None

    def present_shares(self) -> tuple[float, ...] | None:
        return self.shares() if callable(self.shares) else self.shares

    def shift(self, classes: int, device: torch.device | None = None) -> Tensor:
        """What training adds to the logits of so many classes: (classes,) float32.

        Raises:
            ConfigError: if the labels or the stated shares do not fit that number.
        """
        key = self.present_shares(), self.floor, classes, device
        if self._last is None or self._last[0] != key:
            self._last = key, self._shift(key[0], classes).to(device, torch.float32)
        return self._last[1]

    def _shift(self, shares: Sequence[float] | None, classes: int) -> Tensor:
        if len(self.counts) > classes:
            raise ConfigError(
                f"balance: the model has outputs for {classes} classes, but a label is {len(self.counts) - 1}",
                remedy="number the classes from 0",
                code="balance.label-out-of-range",
            )
        if shares is not None and not callable(self.shares) and len(shares) != classes:
            raise ConfigError(
                f"class_shares: {len(shares)} numbers, but the model has outputs for {classes} classes",
                remedy="give one for each class",
                code="balance.wrong-number-of-shares",
            )
        given = self.counts.new_tensor([1.0] * classes if shares is None else shares[:classes])  # a liar may count more
        common, own, drawn = (
            functional.pad(one / (one.sum() or 1), (0, classes - len(one))) for one in (given, self.counts, self._drawn)
        )
        common = torch.where(common > 0, common, _UNREPORTED * own)
        usual = common**_POWER / (common**_POWER).sum()
        drawn = torch.maximum(drawn, min(self.floor, _FLOOR_PER_CLASS * classes) * usual)
        if callable(self.shares) and classes > 2:
            drawn = (drawn * usual).sqrt()
        return torch.where(common > 0, drawn / common, 1).log()

    def adjust(self, logits: Tensor) -> Tensor:
        """The logits for the loss, in training: (batch, classes); or (batch,) or (batch, 1) for two classes."""
        if logits.dim() > 1 and logits.shape[-1] > 1:
            return logits + self.shift(logits.shape[-1], logits.device)
        shift = self.shift(2, logits.device)
        return logits + (shift[1] - shift[0])

    @contextmanager
    def adjusting(self) -> Iterator[None]:
        """Inside, torch's losses of classes see adjusted logits, whether the user's loss or the model calls them.

        Raises:
            ConfigError: if none is called, or for different numbers of classes; or if the loss has class weights,
                or is balanced already.
        """
        if _inside.get():
            raise ConfigError(
                "balance: the node balances this task, and so does its loss",
                remedy="leave out p2pnode.balance, which is for your own loop",
                code="balance.applied-twice",
            )
        token = _inside.set(True)
        try:
            with _Adjusting(self.adjust) as mode:
                yield
        finally:
            _inside.reset(token)
        if not mode.shapes:
            raise ConfigError(
                "balance: the loss does not show where the logits are",
                remedy=f"let it call cross_entropy, nll_loss or a binary_cross_entropy of torch, {_LEAVE_OUT}",
                code="balance.unknown-loss",
            )
        if len(mode.shapes) > 1 or len(next(iter(mode.shapes))) > 1:
            raise ConfigError(
                "balance: the loss classifies several things in each sample, but the labels give one class",
                remedy="in your own loop, adjust the right logits by p2pnode.balance(labels).loss.adjust, "
                f"{_LEAVE_OUT}",
                code="balance.several-labels-per-sample",
            )

    def adjusted(self, loss: BatchLoss) -> BatchLoss:
        """This loss on adjusted logits."""

        def balanced(outputs: Any, labels: Any) -> Tensor:  # noqa: ANN401
            with self.adjusting():
                return loss(outputs, labels)

        return balanced


class _Adjusting(TorchFunctionMode):
    """Adjusts the first argument of torch's losses of classes. `shapes` are those of one sample's outputs."""

    def __init__(self, adjust: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.shapes: set[tuple[int, ...]] = set()
        self._adjust = adjust

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> object:
        if (form := _FORMS.get(function)) is not None:
            if (kwargs or {}).get(_CLASS_WEIGHTS.get(function, "")) is not None:
                raise ConfigError(
                    "balance: the loss has weights for the classes, which would correct their shares a second time",
                    remedy=f"remove them, and choose --class-shares equal if all should count alike; {_LEAVE_OUT}",
                    code="balance.loss-has-class-weights",
                )
            self.shapes.add(tuple(size for size in args[0].shape[1:] if size > 1))
            if args[0].dim() <= 2:
                args = (form(args[0], self._adjust), *args[1:])
        return function(*args, **(kwargs or {}))


def _of_probabilities(probabilities: Tensor, adjust: Callable[[Tensor], Tensor]) -> Tensor:
    """As through the logits, which are infinite for 0 and 1."""
    if probabilities.dim() > 1 and probabilities.shape[-1] > 1:
        return _of_one_logit(probabilities, adjust)
    raised = probabilities * adjust(probabilities.new_zeros(())).exp()
    return raised / (raised + (1 - probabilities))


def _of_one_logit(logits: Tensor, adjust: Callable[[Tensor], Tensor]) -> Tensor:
    if logits.dim() > 1 and logits.shape[-1] > 1:
        raise ConfigError(
            "balance: the loss treats each of several outputs as a class of its own",
            remedy=f"use cross_entropy, {_LEAVE_OUT}",
            code="balance.multi-label-loss",
        )
    return adjust(logits)


_CLASS_WEIGHTS: dict[object, str] = {
    functional.cross_entropy: "weight",
    functional.nll_loss: "weight",
    functional.binary_cross_entropy_with_logits: "pos_weight",
}

_FORMS: dict[object, Callable[[Tensor, Callable[[Tensor], Tensor]], Tensor]] = {
    functional.cross_entropy: lambda logits, adjust: adjust(logits),
    functional.nll_loss: lambda logs, adjust: adjust(logs).log_softmax(-1),
    functional.binary_cross_entropy_with_logits: _of_one_logit,
    functional.binary_cross_entropy: _of_probabilities,
}
