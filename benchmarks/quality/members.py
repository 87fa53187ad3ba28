"""An honest site of `consensus` in a run without a protocol, and the ways in which it can differ from its peers."""

from collections.abc import Callable
from dataclasses import dataclass

import torch

from benchmarks.quality import training
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.workloads import Workload
from p2pnode.arrays.vectors import Vector
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.gradient_weighting.weighting import SizeReader
from p2pnode.training.parameters.transfers import Transfers
from p2pnode.updates.payload import Claim


@dataclass(frozen=True, slots=True)
class Habits:
    """How a site differs from one that runs the workload's script in every round.

    Args:
        pace: It takes this share of a round's local steps.
        misses: Whether it sends no update in a round.
        samples: It states this number of samples, where the others state one.
        script: It changes the workload for this site, such as its optimizer.
    """

    pace: float = 1.0
    misses: Callable[[int], bool] = lambda step: False
    samples: int = 1
    script: Callable[[Workload], Workload] = lambda work: work


USUAL = Habits()


class Member:
    """An honest site, with the state that its node would keep. The `reader` gets its gradient sizes."""

    def __init__(self, site: training.Site, reader: SizeReader | None, habits: Habits = USUAL) -> None:
        self.site, self.habits, self._reader, self._residual = site, habits, reader, torch.zeros_like(site.vector)
        self._observer = observer = Observer(site.weights)
        if reader is not None:
            site.optimizer.register_step_pre_hook(lambda optimizer, *_: observer.before_step(optimizer))

    def update(self, step: int, common: torch.Tensor) -> tuple[Vector, Claim]:
        """Takes a round's steps from the common model. What the caller leaves in the update is added to the next."""
        site = self.site
        site.done, local_steps = step * LOCAL_STEPS, round(self.habits.pace * LOCAL_STEPS)
        site.vector.copy_(common)
        self._observer.accept()
        for _ in range(local_steps):
            site.train(1)
            self._observer.after_step(site.optimizer)
        factors = None if self._reader is None else self._reader.factors(step, self._observer.read())
        Transfers().add_difference([site.vector], common, self._residual, step, factors)
        return self._residual.numpy(), Claim(local_steps, self.habits.samples)
