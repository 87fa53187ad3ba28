"""Spreads a script's optimizer steps over the network's rounds, so that sites of unequal size all complete their
epochs.
"""

import math
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from functools import partial

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.loop.site import Position


@dataclass
class StepsPerRound:
    """Divides the optimizer steps that a script plans evenly among the rounds of a run.

    A script that resumes at the end of a round takes the same steps in each later round as without the interruption.

    Args:
        steps: The script plans this many optimizer steps.
        rounds: The run has this many rounds.
        network_start: The present network has begun with this round, after a change of the members.
        resumed: If this is True, `steps` are those that remain after the script's checkpoint, so they all belong to the
            remaining rounds. Otherwise the completed rounds have had their share of them.
        usual: A round has this many steps, as long as the remaining steps then end in the last round.
    """

    steps: int
    rounds: int
    _before: int | None = None
    _: KW_ONLY
    network_start: int = 0
    resumed: bool = False
    usual: int | None = None

    @classmethod
    def of(cls, genesis: Genesis, config: NodeConfig, steps: int | None, restored: int = 0) -> StepsPerRound | None:
        """Returns the division of a script's `steps` among the network's rounds, or None if every round has a fixed
        number.

        The number is fixed if the script has not stated its steps, if `node.toml` sets `local_steps`, or if the
        network's rounds are not those that the founder's script needed. It is also fixed if the recipe's `local_steps`
        already fit the script, unless that has `restored` earlier steps from a checkpoint, which `steps` leaves out.
        """
        rounds, usual = genesis.training.steps, genesis.resolved_recipe.local_steps
        if steps is None or config.local_steps is not None or genesis.training.loop_rounds != rounds:
            return None
        # The checkpoint may be older than the network, whose rounds then fit the remaining steps alone.
        fits = rounds in (math.ceil((restored + steps) / usual), math.ceil(steps / usual))
        if restored:
            return cls(steps, rounds, resumed=True, usual=usual if fits else None)
        return None if fits else cls(steps, rounds, network_start=genesis.first_step)

    def left(self, first_round: int) -> int:
        """Returns the number of planned optimizer steps that belong to `first_round` and all later rounds."""
        if self.resumed:
            return self.steps
        in_network = self.steps - self.steps * self.network_start // self.rounds
        # The first rounds of a network each take one step of the remainder, as `local_steps` rounds up.
        each, remainder = divmod(in_network, max(1, self.rounds - self.network_start))
        completed = first_round - self.network_start
        return in_network - each * completed - min(completed, remainder)

    def local_steps(self, t: int, counted: int) -> int:
        """Returns the number of optimizer steps to take in round t, after this process has taken `counted` steps.

        The remaining steps are spread over the remaining rounds, so a site whose earlier rounds were cut short catches
        up. So does a resumed script whose checkpoint is older than the last round. The result is at least 1.
        """
        # After a restart, the steps of the completed rounds count as taken by earlier processes.
        if self._before is None:
            self._before = 0 if self.resumed else self.steps - self.left(t) - counted
        steps, rounds = self.steps - self._before - counted, max(1, self.rounds - t)
        if self.usual is not None and math.ceil(steps / self.usual) == rounds:
            return self.usual
        return max(1, math.ceil(steps / rounds))


def steps_before(
    genesis: Genesis, config: NodeConfig, steps: int | None, former: Callable[[int], int] | None = None
) -> Callable[[int], int]:
    """Returns the function that gives the number of a script's optimizer steps in the first t rounds.

    `steps` are those of the whole script, if it has stated them. The function never exceeds them. If the network's
    rounds follow from its founder's script, all sites are at the same share of their steps, also after added rounds.
    But a loop that is under way cannot go back. If its function in the `former` network has taken it further, the rest
    of its steps is spread over the remaining rounds.
    """
    rounds, usual = genesis.training.steps, config.local_steps or genesis.resolved_recipe.local_steps
    is_spread = config.local_steps is None and genesis.training.loop_rounds is not None

    def in_usual_rounds(t: int) -> int:
        return min(t * usual, steps or rounds * usual)

    if steps is None or not is_spread:
        return in_usual_rounds

    def spread(first: int, before: int, t: int) -> int:
        return min(before - (before - steps) * (t - first) // max(1, rounds - first), steps)

    whole = in_usual_rounds if math.ceil(steps / usual) == rounds else partial(spread, 0, 0)
    second = genesis.first_step + 1  # With overlap, the loop has already trained for this network's first round.
    if former is not None and rounds < second:  # The change has ended the run.
        return former
    if former is None or former(second) <= whole(second):
        return whole
    before_first, before_second = former(genesis.first_step), former(second)
    return lambda t: before_first if t < second else spread(second, before_second, t)


def steps_left(position: Position, spread: StepsPerRound | None) -> int:
    """Returns the number of optimizer steps that the network's rounds have room for, from this position on.

    `spread` is the result of `StepsPerRound.of` for the script.
    """
    return (position.rounds - position.round) * position.local_steps if spread is None else spread.left(position.round)
