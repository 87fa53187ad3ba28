"""Trains several sites of a small workload as one batch, with one call for all gradients and one optimizer step."""

from collections.abc import Sequence
from itertools import groupby
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.quality.training import Site
from benchmarks.quality.workloads import SGD, Adam, Workload
from p2pnode.arrays.replay import traced
from p2pnode.training.batched_gradients import BATCHED_PARAMETERS_MAX, stacked_gradients
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.training.gradient_weighting.weighting import Reading

_PLAIN_SGD: dict[str, Any] = dict.fromkeys(
    ("weight_decay", "dampening", "nesterov", "maximize", "is_first_step"), False
)
_PLAIN_ADAM: dict[str, Any] = dict.fromkeys(("weight_decay", "amsgrad", "maximize"), False)


def fits_batch(site: Site, work: Workload) -> bool:
    """Returns whether a batch of this workload takes the steps that the site would take by itself."""
    own = site.work
    is_alike = own.train is work.train and (own.loss, own.batch, own.steps) == (work.loss, work.batch, work.steps)
    is_small = len(site.vector) <= BATCHED_PARAMETERS_MAX and not list(site.model.buffers())
    return own.batched and is_alike and is_small and own.optimizer in (SGD, Adam) and not own.clip


class _Optimizer:
    """Steps the rows of sites with the same settings.

    It calls the kernels of `SGD` and `Adam` itself, because the rest of their `step` takes several times as long.
    """

    def __init__(self, sites: Sequence[Site], weights: Tensor, gradients: Tensor) -> None:
        self.sites, self._weights, self._gradients = sites, weights, gradients
        self._momentum, self.squares = torch.zeros_like(weights), torch.zeros_like(weights)
        self._steps = torch.zeros(())

    def step(self, done: int) -> None:
        site, tensors = self.sites[0], ([self._weights], [self._gradients], [self._momentum])
        lr, settings = site.work.lr * site.work.schedule(done / site.work.steps), site.optimizer.defaults
        if site.steer is not None:
            site.steer(site.vector, self._gradients[0])
        elif site.work.optimizer is SGD:
            torch._fused_sgd_(*tensors, lr=lr, momentum=settings["momentum"], **_PLAIN_SGD)
        else:
            (beta1, beta2), steps = settings["betas"], [self._steps.fill_(done + 1)]
            torch._fused_adam_(
                *tensors, [self.squares], [], steps, lr=lr, beta1=beta1, beta2=beta2, eps=settings["eps"], **_PLAIN_ADAM
            )


class Batch:
    """Takes over sites that have not trained yet, and that pass `fits_batch`.

    Each site's `vector` becomes a row of one tensor. Its own model and optimizer no longer change.

    Raises:
        RuntimeError: The model cannot run as a batch; see `stacked_gradients`. The sites are then unchanged.
    """

    def __init__(self, sites: Sequence[Site]) -> None:
        self.sites, self._work, self._done = sites, sites[0].work, 0
        self._rows = torch.stack([site.batches for site in sites], 1)
        self._vectors = torch.stack([site.vector for site in sites])
        self._of_sites = [torch.tensor([site.mislabels for site in sites])]
        if any(site.balance for site in sites):
            with torch.no_grad():
                zeros = torch.zeros_like(sites[0].model(self._work.train[0][:1]))
            self._of_sites.append(torch.stack([one.balance.adjust(zeros) if one.balance else zeros for one in sites]))
        example = (one[0] for one in self._samples(1))
        self._compute = traced(stacked_gradients(sites[0].model, self._loss), self._vectors, *example, *self._of_sites)
        self._gradients, self._format = torch.zeros_like(self._vectors), SizeFormat(sites[0].shapes)
        for site, vector in zip(sites, self._vectors, strict=True):
            site.vector = vector
        self._optimizers = []
        for _, alike in groupby(sites, lambda one: (one.work.optimizer, one.work.lr, one.work.schedule, one.steer)):
            group = list(alike)
            rows = slice(sites.index(group[0]), sites.index(group[-1]) + 1)
            self._optimizers.append(_Optimizer(group, self._vectors[rows], self._gradients[rows]))

    def _samples(self, steps: int) -> list[Tensor]:
        """Returns the inputs and the targets of the next steps, each in the shape (steps, sites, batch, …)."""
        rows = self._rows[self._done : self._done + steps]
        return [one.index_select(0, rows.flatten()).view(*rows.shape, *one.shape[1:]) for one in self._work.train]

    def _loss(self, model: nn.Module, x: Tensor, y: Tensor, mislabels: Tensor, shift: Tensor | None = None) -> Tensor:
        if self._work.loss is not None:
            return self._work.loss(model, x, y)
        logits = model(x) if shift is None else model(x) + shift
        if any(site.mislabels for site in self.sites):
            y = torch.where(mislabels, logits.detach().scatter(1, y[:, None], -torch.inf).argmax(1), y)
        # Under vmap, torch's own cross-entropy would double the number of operations.
        return -torch.log_softmax(logits, -1).gather(-1, y.unsqueeze(-1)).mean()

    @torch.inference_mode()
    def train(self, steps: int) -> None:
        """Takes the next optimizer steps of all sites."""
        for x, y in zip(*self._samples(steps), strict=True):
            self._gradients.copy_(self._compute(self._vectors, x, y, *self._of_sites))
            for optimizer in self._optimizers:
                optimizer.step(self._done)
            self._done += 1

    def readings(self) -> dict[Site, Reading]:
        """Returns what an `Observer` would read at each site that has Adam. Nothing else writes the weights here."""
        form, readings = self._format, {}
        for group, moments in ((one.sites, one.squares) for one in self._optimizers):
            if group[0].work.optimizer is SGD or group[0].steer is not None:
                continue
            means = np.empty((len(group), form.nbytes))
            for part in form.parts:
                matrices = moments[:, part.weights].view(len(group), -1, part.width)
                means[:, part.rows] = matrices.sum(2).numpy() / np.float64(part.width)
                if part.has_columns:
                    means[:, part.columns] = matrices.sum(1).numpy() / np.float64(matrices.shape[1])
            for site, own in zip(group, means, strict=True):
                readings[site] = Reading(form.encode(own, [True] * len(form.parts)), [False] * len(form.parts))
        return readings
