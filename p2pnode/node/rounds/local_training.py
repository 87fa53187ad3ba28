"""Takes a member's local steps in each round, and decides when it abstains."""

from collections.abc import Callable

import torch

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.errors import NonFinite
from p2pnode.node.rounds.replica_config import ReplicaConfig
from p2pnode.training.learner import Learner
from p2pnode.training.trainer import Trainer
from p2pnode.updates.payload import Claim


class LocalTraining:
    """Turns the learner's local steps into an update, with the claim that the member makes about it.

    Args:
        common_model: θ, from which each round starts. It is no copy.

    Attributes:
        abstains: whether the run leaves this member out, so that it sends no update.
        idles: whether the network has stopped training, and only a few empty rounds remain. The replica sets it.
        shares_noise: whether the members add the noise of differential privacy together. An update is then one
            gradient at the common model.
        steps_taken: the local steps in the member's last update.
    """

    def __init__(self, learner: Learner, config: ReplicaConfig, common_model: Vector) -> None:
        self.learner = learner
        self.abstains = config.terms.left_out == config.site.me
        self.shares_noise = learner.private is not None and learner.private.budget.is_shared
        self.steps_taken = 0
        self.idles = False
        self._common_model = common_model
        self._fixed_steps = config.site.local_steps or config.terms.recipe.local_steps
        self._states_samples = config.terms.training.average_samples is not None
        self._discarded = config.site.discarded

    @property
    def local_steps(self) -> int:
        """Returns the local steps that this round should have. A script sets its own pace."""
        return getattr(self.learner, "local_steps", self._fixed_steps)

    def add_update(self, step: int, hurry: Callable[[], bool], into: Vector) -> Claim:
        """Adds this round's update to a vector, and returns the claim. A member that claims no steps abstains."""
        try:
            steps = self._train(step, hurry, into) if self._trains else 0
        except NonFinite as error:
            steps = 0
            self._discarded(step, str(error))
        if self.abstains and steps:
            steps = 0
            scratch.clear(into)
        self.steps_taken = steps
        return Claim(steps, (self.learner.samples or 0) if self._states_samples else 0)

    def takes_one_step(self) -> bool:
        """Returns whether the member takes part in this round, for a section that computes without the learner."""
        self.steps_taken = int(not self.idles and not self.abstains)
        if self.steps_taken:
            self.learner.before_gradient()
        return bool(self.steps_taken)

    @property
    def _trains(self) -> bool:
        """Returns whether to take local steps. If the member abstains, only a script and personal layers need them."""
        return not self.idles and (not self.abstains or self.learner.scripted or self.learner.personal is not None)

    def _train(self, step: int, hurry: Callable[[], bool], into: Vector) -> int:
        base, update = torch.from_numpy(self._common_model), torch.from_numpy(into)
        if not self.shares_noise:
            return self.learner.add_update(step, base, update, lambda done: done >= self.local_steps or hurry())
        assert isinstance(self.learner, Trainer), "a loop has no privacy"
        update.add_(self.learner.descent(step, base))
        return 1
