"""The setting of most papers: one trusted server aggregates the vectors of n workers, and hands all of them its model.

The workers are the node's trainers, and the server applies the recipe's first rule, once in each step. The further
exchanges of a recipe only keep the nodes of a network together, so a server has none. Real networks have no server.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from p2pnode.aggregation import find
from p2pnode.aggregation.basis import Basis
from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.config.recipe import Recipe
from p2pnode.errors import ConfigError, NonFinite
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.aiming.insider import insider_of_steps
from p2pnode.testbed.attacks.registry import INVALID_VECTORS, ON_THE_PROTOCOL, TO_EACH, parse
from p2pnode.testbed.harness.lockstep import Colluders, Proposals, run_in_lockstep
from p2pnode.testbed.simulation.learners import ComputeConfig, SharedTraining
from p2pnode.testbed.simulation.outcome import Arrivals
from p2pnode.testbed.simulation.scenario import SIMULATED_ATTACKS, Scenario
from p2pnode.training.local_step import aggregate_received
from p2pnode.training.parameters.flat_model import is_finite

SERVER_OPTIONS = ("local_steps", "placement", "redundancy")
"""The options of a recipe that a server follows. All others are about the exchange between peers."""

_WITHOUT = "or run the trial without a server"


def require_server_settings(recipe: str, stated: Mapping[str, object]) -> None:
    """Checks that a server can follow this recipe, and the settings of an exchange that the user has stated.

    Raises:
        ConfigError: if a setting would have no effect.
    """
    if recipe == "consensus":
        raise ConfigError(
            "recipe = 'consensus': its nodes agree on each round among themselves, so it has no form with a server",
            remedy=f"choose another recipe, {_WITHOUT}",
            code="server.needs-peers",
        )
    for name, value in stated.items():
        if (
            value is not None
            and value is not False
            and name not in SERVER_OPTIONS
            and (name, value) != ("gather", "all")
        ):
            raise ConfigError(
                f"{name} = {value!r}: it is about the exchange between peers, and a server replaces that",
                remedy=f"remove it, {_WITHOUT}",
                code="server.needs-peers",
            )


def require_server_attacks(attacks: Sequence[str]) -> None:
    """Raises a `ConfigError` if an attack needs a protocol or several receivers."""
    for attack in attacks:
        if attack in SIMULATED_ATTACKS or parse(attack).name in ON_THE_PROTOCOL | TO_EACH:
            raise ConfigError(
                f"attack = {attack!r}: it attacks the exchange between peers, and a server replaces that",
                remedy=f"choose an attack on vectors or on data, {_WITHOUT}",
                code="server.needs-peers",
            )


def require_server_rule(
    recipe: Recipe, committee: Committee, byzantine: int, attacks: Sequence[str], late: int
) -> None:
    """Checks that the recipe's rule can aggregate the vectors that a server gets, if so many workers are `late`.

    Raises:
        ConfigError: if the rule needs more vectors, or a vector of the server's own.
    """
    rule = find(served(recipe).exchanges[0].rule)
    if rule.wants_own:
        raise ConfigError(
            f"rule = {rule.name!r}: it measures from the receiver's own vector, and a server has none",
            remedy=f"choose another rule, {_WITHOUT}",
            code="server.needs-peers",
        )
    if late + byzantine >= committee.n:
        raise ConfigError(
            f"redundancy = {late}: the server would wait for no honest worker",
            remedy="lower it",
            code="recipe.redundancy-too-large",
        )
    are_refused = any(parse(attack).name in INVALID_VECTORS for attack in attacks)
    rule.check(committee.n - late - (max(0, byzantine - committee.f) if are_refused else 0), committee.f)


def served(recipe: Recipe) -> Recipe:
    """Returns the recipe with the only exchange that a server has: the first one of gradients or of new models."""
    return replace(recipe, exchanges=(next(one for one in recipe.exchanges if one.what != "parameters"),))


class Server:
    """Trains the workers of a scenario. The first honest worker also does the arithmetic of the server.

    Args:
        late: the number of honest workers whose vectors never arrive in time. They are the last honest ones.

    Attributes:
        model: the server's model.
        arrivals: whose vectors the server has aggregated. Like a node, it refuses one that is not finite or too long.
    """

    def __init__(self, scenario: Scenario, seed: int, machine: ComputeConfig, late: int) -> None:
        recipe, self._f, self._steps = served(scenario.recipe), scenario.f, scenario.steps
        (self._exchange,) = recipe.exchanges
        self.training = SharedTraining(replace(scenario, recipe=recipe), seed, scenario.f, _aggregate, machine)
        self._honest = scenario.honest[: len(scenario.honest) - late]
        self._colluders = Colluders(
            scenario.attacks, scenario.byzantine, scenario.committee, self._exchange.rule, scenario.steps, seed
        )
        training = {one for step in range(len(scenario.attacks)) for one in self._colluders.training(step)}
        first, *others = (*self._honest, *sorted(training))
        self.first = self.training.learner(first, scenario.attacks_of(first))
        self._workers = {first: self.first}
        for member in others:
            self._workers[member] = self.training.learner(member, scenario.attacks_of(member), self.first.trainer)
        self.model: Vector = self.first.trainer.vector.numpy()
        self._insider = insider_of_steps(self.first, scenario.nodes, scenario.byzantine_members)
        self.arrivals = Arrivals()

    def run(self) -> Iterator[int]:
        """Trains, and yields the number of steps taken after each.

        Raises:
            NonFinite: if an aggregate has NaN or infinity. The `model` is then that of the step before.
        """
        return run_in_lockstep(self, self._colluders, self._steps)

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        """See `Network.propose`."""
        for member in (*self._honest, *attackers):
            self._workers[member].ask(step)
        honest = {member: torch.from_numpy(self._workers[member].train(step, copied=False)) for member in self._honest}
        own = {member: torch.from_numpy(self._workers[member].train(step)) for member in attackers}
        are_models = self._exchange.what == "model"
        centre = torch.from_numpy(self.model) if are_models else None
        return Proposals(
            honest, own, centre, are_models, self.first.basis, shapes=self.first.shapes, insider=self._insider
        )

    def aggregate(self, step: int, vectors: Mapping[PeerId, Tensor]) -> None:
        """See `Network.aggregate`."""
        valid = {member: one for member, one in vectors.items() if member in self._honest or self._is_valid(one)}
        self.arrivals.count(list(valid))
        # A rule counts a row of NaN as one of the f, so it has enough rows although some were refused.
        refused = [torch.full((len(self.model),), torch.nan, device="cpu")] * min(len(vectors) - len(valid), self._f)
        rows = [one.contiguous().numpy() for one in (*valid.values(), *refused)]
        outcome, _ = self.first.mix(step, 0, rows, 0, () if refused else [*valid])
        if self._exchange.what == "gradient":
            outcome = self.first.descend(step, outcome)
        self.model = self.first.adopt(step, outcome)
        for worker in self._workers.values():
            if worker is not self.first:
                worker.adopt(step, self.model)

    def _is_valid(self, vector: Tensor) -> bool:
        return len(vector) == len(self.model) and is_finite(vector)


def _aggregate(
    rule: str,
    rows: Sequence[WireVector],
    f: int,
    own: int | None,
    centre: Tensor | None,
    _warn: Callable[[str], None],
    seed: int,
    basis: Basis | None,
) -> tuple[Vector, tuple[int, ...]]:
    """This is a server's `Mixer`. If an aggregate is not finite, a node keeps its own vector, but a server has none."""

    def fail(reason: str) -> None:
        raise NonFinite(reason)

    return aggregate_received(rule, rows, f, own, centre, fail, seed, basis)
