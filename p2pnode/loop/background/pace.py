"""Spreads a script's optimizer steps over the rounds, so that sites of unequal size all run their epochs."""

import math
from dataclasses import dataclass

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig


@dataclass
class StepsPerRound:
    """The local steps of each round, for a loop of `steps` optimizer steps in a run of `rounds`."""

    steps: int
    rounds: int
    _before: int | None = None

    @classmethod
    def of(cls, genesis: Genesis, config: NodeConfig, steps: int | None) -> "StepsPerRound | None":
        """None if the site takes a fixed number of steps in a round: that fits its plan, or somebody chose it."""
        rounds = genesis.training.steps
        if steps is None or config.local_steps is not None or genesis.training.loop_rounds != rounds:
            return None
        return None if math.ceil(steps / genesis.resolved_recipe.local_steps) == rounds else cls(steps, rounds)

    def left(self, first_round: int) -> int:
        """The steps that belong to this round and all later ones."""
        return self.steps - self.steps * first_round // self.rounds

    def local_steps(self, t: int, counted: int) -> int:
        """Of round t, after this process has `counted` steps. A site that was hurried catches up."""
        if self._before is None:  # the steps of earlier processes
            self._before = self.steps - self.left(t) - counted
        return max(1, math.ceil((self.steps - self._before - counted) / max(1, self.rounds - t)))


Pace = StepsPerRound  # its name in earlier releases
