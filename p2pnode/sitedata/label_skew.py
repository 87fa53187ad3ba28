"""Prepares a site's task for `balance`, or tells the owner of skewed labels that the option exists."""

from dataclasses import replace

from torch import Tensor

from p2pnode.config.class_shares import AGREED
from p2pnode.sitedata.class_counts import CommonCounts
from p2pnode.sitedata.site import Site
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.training.balance import counts_of, require_classes
from p2pnode.training.opening import joined

EQUAL_SHARES = (
    "balance: the network does not know the shares of the classes, so the model's probabilities are for equal ones. "
    "Remedy: create it with --recipe consensus, or with --class-shares"
)


def with_balance(task: SiteTask) -> SiteTask:
    """The task, with its part in agreeing on the shares of the classes if the network does that.

    Raises:
        ConfigError: if the network balances, and the labels are not classes.
    """
    training = task.site.genesis.training
    if not training.balance:
        return task
    classes = require_classes(task.train)[task.rows]
    if training.class_shares is None and not task.shared:
        task.site.notes.append(EQUAL_SHARES)
    if training.class_shares != AGREED:
        return task
    counts = common_counts(task.site, counts_of(classes))
    return replace(task, opening=joined(task.opening, counts), class_shares=counts.shares)


def common_counts(site: Site, counts: Tensor) -> CommonCounts:
    return CommonCounts(counts.tolist(), site.note)
