"""The loss and the metric of each kind of outcome. `outcomes` describes the labels of Cox's and Poisson's."""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from p2pnode.config.data_schema import DataSchema
from p2pnode.sitedata.evaluation.concordance import Pairs
from p2pnode.sitedata.tables.rows import target_of
from p2pnode.training.evaluation.metrics import Metric
from p2pnode.training.evaluation.scoring import BatchLoss

_EXPONENT_MAX = 20.0
"""Beyond it, the exponential of Poisson's loss goes on as its tangent, so that no gradient overflows."""


class Objective(NamedTuple):
    """As in a `Task`."""

    loss: BatchLoss
    metric: Metric | None


def objective(schema: DataSchema) -> Objective:
    if schema.loss == "cox":
        return Objective(cox_loss, {"C-index": concordance})
    if schema.loss == "poisson":
        return Objective(poisson_loss, {"D²": explained_deviance})
    if target_of(schema).classes:
        return Objective(functional.cross_entropy, None)
    return Objective(functional.mse_loss, explained_variance)


def explained_variance(outputs: Tensor, truth: Tensor) -> Tensor:
    """R²"""
    return 1 - functional.mse_loss(outputs, truth) / truth.var(correction=0)


def cox_loss(outputs: Tensor, labels: Tensor) -> Tensor:
    """The negative logarithm of Cox's partial likelihood of a batch, divided by its rows.

    Only rows of one stratum are compared. A site is a stratum, so the sites' losses add up to that of the stratified
    model of all their rows, and no time has to leave a site.
    """
    # This needs float64, which some GPUs lack, and its shapes depend on the data, so it would often wait for any GPU.
    log_hazards, (times, events, strata) = outputs[:, 0].cpu().double(), labels.cpu().double().unbind(1)
    members = (strata == stratum for stratum in torch.unique(strata))
    losses = [_efron(log_hazards[rows], times[rows], events[rows]) for rows in members]
    return (torch.stack(losses).sum() / len(labels)).float().to(outputs.device)


def _efron(log_hazards: Tensor, times: Tensor, events: Tensor) -> Tensor:
    """The sum of each event's label times its negative log-likelihood, with Efron's correction for tied times.

    Of d events at one time, the k-th has the share k/d of their hazards taken out of its risk set, for k = 0, …, d−1.

    Source: Efron, JASA 72 (1977).
    """
    times, order = times.sort(descending=True, stable=True)
    log_hazards, events = log_hazards[order], events[order]
    _, moments, rows_of_moment = torch.unique_consecutive(times, return_inverse=True, return_counts=True)
    log_at_risk = log_hazards.logcumsumexp(0)[rows_of_moment.cumsum(0) - 1]
    failed = events > 0
    moments = moments[failed]
    shares = (log_hazards[failed] - log_at_risk[moments]).exp()
    tied_share = torch.zeros_like(log_at_risk).index_add(0, moments, shares)
    tied = moments.bincount(minlength=len(log_at_risk))
    earlier = torch.arange(len(moments), device=moments.device) - (tied.cumsum(0) - tied)[moments]
    correction = torch.log1p(-tied_share[moments] * earlier / tied[moments])
    return (events[failed] * (log_at_risk[moments] + correction - log_hazards[failed])).sum()


def concordance(outputs: Tensor, labels: Tensor) -> float:
    """The C-index of one site's rows."""
    times, events, _ = labels.double().numpy().T
    return Pairs.of(outputs[:, 0].double().numpy(), times, events > 0).c_index().value


def poisson_loss(outputs: Tensor, labels: Tensor) -> Tensor:
    """Half of the mean Poisson deviance. The outputs are logarithms of the rates."""
    counts, offsets = labels.unbind(1)
    log_means = outputs[:, 0].float() + offsets
    bounded = log_means.clamp(max=_EXPONENT_MAX)
    means = bounded.exp() * (1 + (log_means - bounded))
    return (means - counts + torch.xlogy(counts, counts) - counts * log_means).mean()


def explained_deviance(outputs: Tensor, labels: Tensor) -> Tensor:
    """D²: 1 for a perfect model, and 0 for one that gives all rows their mean rate."""
    counts, offsets = labels.unbind(1)
    log_rate = counts.sum().log() - offsets.logsumexp(0)
    return 1 - poisson_loss(outputs, labels) / poisson_loss(log_rate.expand_as(outputs), labels)
