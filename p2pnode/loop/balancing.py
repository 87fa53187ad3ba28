"""`p2pnode.balance`: the sampler and the loss with which a script corrects for its site's skew of labels."""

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
from p2pnode.sitedata.class_counts import CommonCounts
from p2pnode.sitedata.label_skew import EQUAL_SHARES
from p2pnode.training.balance import Balance, require_classes
from p2pnode.training.evaluation.scoring import BatchLoss
from p2pnode.training.opening import Opening

_last = threading.local()
"""`call` refers weakly to the correction of the last `balance`. Inside a block of `attach`, `attached` holds that with
which the block began, or None."""


class BalancedLoss:
    """A site's loss for training. Without gradients, as in an evaluation, it is the plain loss."""

    def __init__(self, correction: Balance, loss: BatchLoss | None) -> None:
        self._correction, self._loss = correction, loss or _of_logits

    def __call__(self, outputs: Any, labels: Tensor, num_items_in_batch: Tensor | int | None = None) -> Tensor:  # noqa: ANN401
        """The mean loss of a batch. `transformers.Trainer` gives the last argument, the samples of a whole step."""
        loss = (self._correction.adjusted(self._loss) if torch.is_grad_enabled() else self._loss)(outputs, labels)
        return loss if num_items_in_batch is None else loss * len(labels) / num_items_in_batch

    def adjust(self, logits: Tensor) -> Tensor:
        """The logits for a loss that you write yourself, in training only: (batch, classes), or one logit a sample."""
        return self._correction.adjust(logits)


class Balanced(NamedTuple):
    """What `balance` returns.

    Args:
        sampler: for a `DataLoader`. It draws with replacement, and each rank of `torchrun` draws its own samples.
        loss: (outputs, labels) → the mean loss. It also serves as `compute_loss_func` of `transformers.Trainer`.
    """

    sampler: WeightedRandomSampler
    loss: BalancedLoss


def balance(
    labels: Sequence[Any] | np.ndarray | Tensor, loss: BatchLoss | None = None, *, draws: int | None = None
) -> Balanced:
    """Correct your own loop for this site's skew of labels: `sampler, loss = p2pnode.balance(labels)`.

    Call it before `attach`, and train with both. The model's plain outputs are then calibrated for the shares of the
    classes in the whole network; see `--class-shares`. Without `attach`, they are for equal shares.

    Args:
        labels: the class of each of this site's training samples, numbered from 0, in the order of its data set.
        loss: your own, which calls one of torch's losses of classes. None: the cross-entropy of the logits, or of one.
        draws: samples in one pass over the sampler. None: as many as there are labels.

    Raises:
        ConfigError: if the labels are not classes, or the first call comes after `attach`.
    """
    if draws is not None and (not isinstance(draws, int) or draws < 1):
        raise ConfigError(
            f"draws = {draws!r}: not a positive integer",
            remedy="give one, or leave it out",
            code="argument.not-a-positive-integer",
        )
    try:
        numbers = labels if isinstance(labels, Tensor) else torch.from_numpy(np.array(labels, np.float64))
    except (TypeError, ValueError):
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
    sampler = WeightedRandomSampler(
        weights, draws or len(weights), generator=torch.Generator().manual_seed(int(seed[0]))
    )
    return Balanced(sampler, BalancedLoss(correction, loss))


def _of_logits(outputs: Any, labels: Tensor) -> Tensor:  # noqa: ANN401  as the model returns them
    logits = outputs["logits"] if isinstance(outputs, Mapping) else outputs
    if logits.dim() > 1 and logits.shape[1] > 1:
        return functional.cross_entropy(logits, labels)
    return functional.binary_cross_entropy_with_logits(logits, labels.view_as(logits).float())


def active() -> Balance | None:
    """The correction of this thread's last call of `balance`, while the script keeps its loss."""
    found: Balance | None = getattr(_last, "call", lambda: None)()
    return found


def require_active(genesis: Genesis) -> Balance | None:
    """As `active`.

    Raises:
        ConfigError: if the network balances, and the script does not.
    """
    if genesis.training.balance and active() is None:
        raise ConfigError(
            f"balance: the network corrects for skewed labels, but {NOT_IN_A_LOOP}",
            remedy=IN_A_SCRIPT,
            code="balance.not-called",
        )
    return active()


def join(correction: Balance | None, genesis: Genesis, warn: Callable[[Finding], None]) -> Opening | None:
    """Give the script's loss the shares of this network. Returns its part in the opening round, if they are agreed."""
    if correction is None:
        return None
    shares, correction.floor = genesis.training.class_shares, genesis.training.balance_floor or FLOOR
    if shares == AGREED:
        counts = CommonCounts(
            correction.counts.tolist(), lambda doubt: warn(Finding.of("attach.class-counts-limited", "note", doubt))
        )
        correction.shares = counts.shares
        return counts
    if shares is None:
        warn(Finding.of("attach.class-shares-unknown", "note", EQUAL_SHARES))
    correction.shares = shares if isinstance(shares, tuple) else None
    return None


@contextmanager
def attached() -> Iterator[None]:
    """For the block of `attach`, once its node has started. Later calls of `balance` get the network's shares, too."""
    _last.attached = active()
    try:
        yield
    finally:
        vars(_last).pop("attached", None)


def share(ranks: Ranks) -> None:
    """Give all ranks the floor and the shares of rank 0's node. A change of members can change these in any round."""
    if not ranks.several:
        return
    correction = getattr(_last, "attached", None) or active()
    shared = ranks.floats(() if correction is None else [correction.floor, *(correction.present_shares() or ())])
    if shared and correction is not None and not ranks.leads:
        correction.floor, correction.shares = shared[0], (lambda: shared[1:]) if shared[1:] else None


def unused() -> list[Finding]:
    """A warning if the script has trained without the loss that it asked for."""
    if (correction := active()) is None or correction.was_used:
        return []
    text = "balance: the loop does not use its loss, so the model learns wrong shares"
    return [Finding("attach.balanced-loss-unused", "note", text, remedy="train with that loss")]
