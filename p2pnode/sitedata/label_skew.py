"""Prepares a site's task for `balance`, or tells the owner of skewed labels that the option exists."""

from dataclasses import replace

from p2pnode.config.class_shares import AGREED, IN_A_SCRIPT, SKEWED_LABELS
from p2pnode.config.genesis import Genesis
from p2pnode.sitedata.class_counts import CommonCounts
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.extra_round import joined

_SKEWED = 0.35
"""The share of a site's samples that would have to change their class to make all classes equally frequent."""

_SAMPLES_A_CLASS = 10
"""With fewer on average, chance alone makes labels look skewed."""

EQUAL_SHARES = (
    "balance: the network does not know the shares of the classes, so the model's probabilities are for equal ones. "
    "Remedy: create it with --balance and --recipe consensus, or with --class-shares"
)


def with_balance(task: SiteTask) -> SiteTask:
    """The task, with its part in agreeing on the shares of the classes if the network does that.

    Raises:
        ConfigError: if the network balances, and the labels are not classes.
    """
    training = task.site.genesis.training
    if not task.shared:
        task.site.notes += skew_notes(task.site.genesis, task.train, len(task.classes))
    if not training.balance:
        return task
    from p2pnode.training.balance import counts_of, require_classes

    classes = require_classes(task.train)[task.rows]
    if training.class_shares is None and not task.shared:
        task.site.notes.append(EQUAL_SHARES)
    if training.class_shares != AGREED:
        return task
    counts = CommonCounts(counts_of(classes).tolist(), task.site.note, of_all=task.site.genesis.left_out is None)
    return replace(task, opening=joined(task.opening, counts), class_shares=counts.shares)


def skew_notes(genesis: Genesis, samples: Samples, classes: int = 0, *, script: bool = False) -> list[str]:
    """A note if a site's own labels are far from equally frequent. It reads no sample: labels must be in a tensor or
    in the data set's `targets`. A private run has no note, as it depends on single samples. Neither has a network
    with f = 0: `balance` helps only against attackers that the rule resists. Nor has Newton's method, whose estimates
    `balance` would cost.

    Args:
        classes: how many the network has, if known.
        script: whether the user's own loop trains, which the option cannot change.
    """
    if genesis.training.balance or genesis.training.newton or genesis.training.privacy is not None or not genesis.f:
        return []
    from p2pnode.training.balance import counts_of, listed_classes

    if (found := listed_classes(samples)) is None:
        return []
    counts = counts_of(found)
    classes, size = max(classes, len(counts), 2), float(counts.sum())
    if size < _SAMPLES_A_CLASS * classes or (counts / size - 1 / classes).clamp(min=0).sum() < _SKEWED:
        return []
    remedy = IN_A_SCRIPT if script else "create the network with --balance"
    return [
        f"{SKEWED_LABELS}: its commonest of {classes} classes has {counts.max() / size:.0%} of the samples. If other "
        f"sites have other shares, an attacker costs more accuracy. Remedy: {remedy}"
    ]
