"""Spreads a script's optimizer steps over the network's rounds, so that sites of unequal size all complete their
epochs.
"""

import math
from dataclasses import dataclass

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig


@dataclass
class StepsPerRound:
    """Divides the optimizer steps that a script plans evenly among the rounds of a run.

    Args:
        steps: The script plans this many optimizer steps in all.
        rounds: The run has this many rounds.
    """

    steps: int
    rounds: int
    _before: int | None = None

    @classmethod
    def of(cls, genesis: Genesis, config: NodeConfig, steps: int | None) -> "StepsPerRound | None":
        """Returns the division of a script's `steps` among the network's rounds, or None if every round has a fixed
        number.

        The number is fixed if the script has not stated its steps, if `node.toml` sets `local_steps`, or if the
        network's rounds are not those that the founder's script needed. It is also fixed if the recipe's `local_steps`
        already fit the script.
        """
        rounds = genesis.training.steps
        if steps is None or config.local_steps is not None or genesis.training.loop_rounds != rounds:
            return None
        return None if math.ceil(steps / genesis.resolved_recipe.local_steps) == rounds else cls(steps, rounds)

    def left(self, first_round: int) -> int:
        """Returns the number of planned optimizer steps that belong to `first_round` and all later rounds."""
        return self.steps - self.steps * first_round // self.rounds

    def local_steps(self, t: int, counted: int) -> int:
        """Returns the number of optimizer steps to take in round t, after this process has taken `counted` steps.

        The remaining steps are spread over the remaining rounds, so a site whose earlier rounds were cut short catches
        up. The result is at least 1.
        """
        # After a restart, the steps of the completed rounds count as taken by earlier processes.
        if self._before is None:
            self._before = self.steps - self.left(t) - counted
        return max(1, math.ceil((self.steps - self._before - counted) / max(1, self.rounds - t)))


Pace = StepsPerRound  # Earlier releases used this name.
