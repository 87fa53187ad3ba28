"""Defines `p2pnode.balance`, which gives a script a sampler and a loss that correct for its site's skewed labels."""

import os
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.data import WeightedRandomSampler

from p2pnode.config.class_shares import AGREED, FLOOR, IN_A_SCRIPT, NOT_IN_A_LOOP
from p2pnode.config.genesis import Genesis
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.shards import labels_on_host
from p2pnode.sitedata.class_counts import CommonCounts
from p2pnode.sitedata.label_skew import EQUAL_SHARES
from p2pnode.training.balance import Balance, require_classes
from p2pnode.training.devices import CPU
from p2pnode.training.evaluation.scoring import BatchLoss
from p2pnode.training.extra_round import ExtraRound

_last = threading.local()
"""This thread-local state remembers the label corrections that `balance` has created.

Its attribute `call` refers weakly to the correction of the last call. Inside a block of `attach`, its attribute
`attached` holds the correction with which the block began, or None.
"""


class BalancedLoss:
    """Computes a training loss that is corrected for the skew of this site's labels.

    When gradients are off, as in an evaluation, it computes the plain loss.
    """

    def __init__(self, correction: Balance, loss: BatchLoss | None) -> None:
        self._correction, self._loss = correction, loss or _of_logits

    def __call__(self, outputs: Any, labels: Tensor, num_items_in_batch: Tensor | int | None = None) -> Tensor:  # noqa: ANN401
        """Returns the mean loss of a batch, which is corrected for skewed labels if gradients are on.

        `transformers.Trainer` gives `num_items_in_batch`, the number of samples in a whole optimizer step. The loss is
        then scaled by this batch's share of them.
        """
        loss = (self._correction.adjusted(self._loss) if torch.is_grad_enabled() else self._loss)(outputs, labels)
        if isinstance(num_items_in_batch, Tensor) and not num_items_in_batch.is_cpu:
            num_items_in_batch = num_items_in_batch.to(loss.device)
        return loss if num_items_in_batch is None else loss * len(labels) / num_items_in_batch

    def adjust(self, logits: Tensor) -> Tensor:
        """Returns the logits corrected for skewed labels, for a loss that you write yourself. Use it in training only.

        The logits have the shape (batch, classes), or there is one logit for each sample.
        """
        return self._correction.adjust(logits)


class Balanced(NamedTuple):
    """Holds the sampler and the loss that `balance` returns. A script must train with both.

    Args:
        sampler: Give it to a `DataLoader`. It draws with replacement, and each rank of `torchrun` draws its own
            samples.
        loss: It takes outputs and labels, and returns the mean loss. It also serves as `compute_loss_func` of
            `transformers.Trainer`.
    """

    sampler: WeightedRandomSampler
    loss: BalancedLoss


def balance(
    labels: Sequence[Any] | np.ndarray | Tensor, loss: BatchLoss | None = None, *, draws: int | None = None
) -> Balanced:
    """Returns a sampler and a loss that correct your own loop for this site's skewed labels.

    Write `sampler, loss = p2pnode.balance(labels)` before `attach`, and train with both. The model's plain outputs are
    then calibrated for the shares of the classes in the whole network; see `--class-shares`. Without `attach`, they are
    calibrated for equal shares.

    Args:
        labels: Give the class of each of this site's training samples, numbered from 0, in the order of its data set.
        loss: You may give your own loss, which must call one of torch's classification losses. The default is the
            cross-entropy of the logits, or the binary one for a single logit.
        draws: One pass over the sampler draws this many samples. The default is the number of labels.

    Raises:
        ConfigError: The labels are not classes, or the first call comes after `attach`.
    """
    if draws is not None and (not isinstance(draws, int) or draws < 1):
        raise ConfigError(
            f"draws = {draws!r}: not a positive integer",
            remedy="give one, or leave it out",
            code="argument.not-a-positive-integer",
        )
    labels = labels_on_host(labels)
    try:
        numbers = labels if isinstance(labels, Tensor) else torch.from_numpy(np.array(labels, np.float64))
    except TypeError, ValueError:
        raise ConfigError(
            "labels: not numbers",
            remedy="number the classes from 0, by one list of names for all sites",
            code="balance.labels-not-numbers",
        ) from None
    correction = Balance(require_classes(numbers))
    if hasattr(_last, "attached"):
        if (first := _last.attached) is None:
            raise ConfigError(
                "p2pnode.balance: the node has started without the counts of labels",
                remedy="call it before attach, or before the trainer's train or fit",
                code="balance.called-too-late",
            )
        correction.shares = (lambda: first.present_shares() or ()) if callable(first.shares) else first.shares
        correction.floor = first.floor
    _last.call = weakref.ref(correction)
    seed = np.random.SeedSequence([torch.initial_seed(), int(os.environ.get("RANK", 0))]).generate_state(1)
    weights: Any = correction.weights
    generator = torch.Generator(device=CPU).manual_seed(int(seed[0]))
    # The sampler would move its weights to the script's default device.
    with CPU:
        sampler = WeightedRandomSampler(weights, draws or len(weights), generator=generator)
    return Balanced(sampler, BalancedLoss(correction, loss))


def _of_logits(outputs: Any, labels: Tensor) -> Tensor:  # noqa: ANN401  as the model returns them
    """Returns the cross-entropy of a model's outputs, or the binary cross-entropy if each sample has only one logit."""
    logits = outputs["logits"] if isinstance(outputs, Mapping) else outputs
    # A model that is split over several devices takes its batch on the first, and ends on the last.
    labels = labels.to(logits.device)
    if logits.dim() > 1 and logits.shape[1] > 1:
        return functional.cross_entropy(logits, labels)
    return functional.binary_cross_entropy_with_logits(logits, labels.view_as(logits).float())


def active() -> Balance | None:
    """Returns the label correction from this thread's last call of `balance`.

    It returns None if there was no call, or if the script no longer holds the loss from that call.
    """
    found: Balance | None = getattr(_last, "call", lambda: None)()
    return found


def require_active(genesis: Genesis) -> Balance | None:
    """Returns the label correction from the script's last call of `balance`, or None if the script uses none.

    Raises:
        ConfigError: The network corrects for skewed labels, and the script has not called `balance`.
    """
    if genesis.training.balance and active() is None:
        raise ConfigError(
            f"balance: the network corrects for skewed labels, but {NOT_IN_A_LOOP}",
            remedy=IN_A_SCRIPT,
            code="balance.not-called",
        )
    return active()


def about_shares(genesis: Genesis) -> Iterator[Finding]:
    """Yields a warning for a script that corrects for skewed labels, if the network has no shares of the classes."""
    if genesis.training.class_shares is None:
        yield Finding.of("attach.class-shares-unknown", "note", EQUAL_SHARES)


def join(correction: Balance | None, genesis: Genesis, warn: Callable[[Finding], None]) -> ExtraRound | None:
    """Sets up the script's label correction with the class shares of this network.

    If the members agree on the shares in an opening round, it returns this site's part in that round. It returns None
    if the genesis states the shares or has none, or if the script has no correction.
    """
    if correction is None:
        return None
    shares, correction.floor = genesis.training.class_shares, genesis.training.balance_floor or FLOOR
    if shares == AGREED:
        counts = CommonCounts(
            correction.counts.tolist(),
            lambda doubt: warn(Finding.of("attach.class-counts-limited", "note", doubt)),
            of_all=genesis.left_out is None,
        )
        correction.shares = counts.shares
        return counts
    for warning in about_shares(genesis):
        warn(warning)
    correction.shares = shares if isinstance(shares, tuple) else None
    return None


@contextmanager
def attached() -> Iterator[None]:
    """Marks the time in which the node of `attach` runs, so that later calls of `balance` also get the network's class
    shares.
    """
    _last.attached = active()
    try:
        yield
    finally:
        vars(_last).pop("attached", None)


def share(ranks: Ranks) -> None:
    """Copies the settings of the label correction, its floor and the network's class shares, from rank 0 to all other
    ranks.

    It runs after every round, since a change of members can change these settings.
    """
    if not ranks.several:
        return
    correction = getattr(_last, "attached", None) or active()
    shared = ranks.floats(
        ()
        if correction is None
        else [correction.floor, callable(correction.shares), *(correction.present_shares() or ())]
    )
    if shared and correction is not None and not ranks.leads:
        correction.floor, is_counted, shares = shared[0], shared[1], tuple(shared[2:])
        correction.shares = (lambda: shares) if is_counted else shares or None


def unused() -> list[Finding]:
    """Returns a list with one warning if the script has called `balance` but never used its loss, and else an empty
    list.
    """
    if (correction := active()) is None or correction.was_used:
        return []
    text = "balance: the loop does not use its loss, so the model learns wrong shares"
    return [Finding("attach.balanced-loss-unused", "note", text, remedy="train with that loss")]
