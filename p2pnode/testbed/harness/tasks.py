"""The node's own trainers of a task, as `Sites`."""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from p2pnode.protocols.header import PeerId
from p2pnode.testbed.harness.sites import Update
from p2pnode.training.gradient_weighting.weighting import Reading
from p2pnode.training.trainer import Trainer
from p2pnode.updates.payload import Claim


class TaskSites:
    """Each member has a trainer, with the task as its attacks have changed it.

    Args:
        reads_sizes: whether the updates come with their gradient sizes.
    """

    def __init__(self, trainers: Sequence[Trainer], honest: Sequence[PeerId], *, reads_sizes: bool) -> None:
        self.honest, self.module, self._trainers = honest, trainers[0].module, trainers
        self.exchanged: Sequence[nn.Parameter] = trainers[0].exchanged
        self._reading: Reading | None = None
        for trainer in trainers if reads_sizes else ():
            trainer.weigh_by(self)

    def factors(self, step: int, reading: Reading | None) -> None:
        """Keeps a trainer's reading, as its `SizeReader`. The network weighs the update."""
        self._reading = reading

    def models(self, step: int, starts: Mapping[PeerId, Tensor]) -> dict[PeerId, Tensor]:
        for member, start in starts.items():
            self._trainers[member].adopt(start)
        return {member: self._trainers[member].step(step) for member in starts}

    def updates(self, step: int, members: Sequence[PeerId], common: Tensor) -> dict[PeerId, Update]:
        updates = {}
        for member in members:
            trainer, change, self._reading = self._trainers[member], torch.zeros_like(common), None
            trainer.adopt(common)
            steps = trainer.add_update(step, common, change)
            updates[member] = Update(change, Claim(steps, trainer.samples), self._reading)
        return updates
