"""The loop of a training without a protocol: every vector counts, and the attackers see the honest ones first."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor

from p2pnode.aggregation.basis import Basis
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.testbed.attacks.aiming.insider import Insider
from p2pnode.testbed.attacks.strategies import AttackStrategy, strategies_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext


@dataclass(frozen=True, slots=True)
class Proposals:
    """The vectors of one step, before the attack. Fields without a description are as in `AttackContext`.

    Args:
        honest: the vectors of the honest members that take part in the step.
        own: the vectors that the attackers have trained, if the step's attack needs them.
    """

    honest: Mapping[PeerId, Tensor]
    own: Mapping[PeerId, Tensor] = field(default_factory=dict)
    centre: Tensor | None = None
    are_models: bool = False
    basis: Basis | None = None
    model: Tensor | None = None
    gradient_sizes: Callable[[], Tensor | None] | None = None
    shapes: tuple[tuple[int, ...], ...] = ()
    aggregator: Callable[[Tensor], Tensor] | None = None
    insider: Insider | None = None


class Network(Protocol):
    """The members that train one common model."""

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        """Trains the honest members and these attackers, from the common model."""

    def aggregate(self, step: int, vectors: Mapping[PeerId, Tensor]) -> None:
        """Moves the common model by the vectors of all members. The honest ones come first."""


def seeded_secret(seed: int, member: int) -> bytes:
    """Returns the secret of a simulated member's judge. No attack reads it."""
    return f"{seed} {member}".encode()


class Colluders:
    """The last `count` members of a committee. They take turns with the attacks on vectors, as Byzantine nodes do.

    Args:
        rule: the aggregation rule at which they aim.
        steps: of the whole run.
    """

    def __init__(
        self, attacks: Sequence[str], count: int, committee: Committee, rule: str, steps: int, seed: int
    ) -> None:
        members = map(PeerId, range(committee.n - count, committee.n))
        self._strategies = {member: strategies_of(attacks) or [None] for member in members}
        self._committee, self._rule, self._steps = committee, rule, steps
        self._generator = torch.Generator().manual_seed(seed)

    def training(self, step: int) -> list[PeerId]:
        """Returns the attackers that need a vector of their own in this step."""
        return [member for member, one in self._turns(step) if one is None or one.wants_own]

    def answer(self, step: int, proposals: Proposals) -> dict[PeerId, Tensor]:
        """Returns each attacker's vector. Under an attack on the data alone, that is the one which it has trained."""
        false: dict[PeerId, Tensor] = {}
        for rank, (member, strategy) in enumerate(self._turns(step)):
            if strategy is None:
                false[member] = proposals.own[member]
            elif strategy.is_common and false:
                false[member] = next(iter(false.values()))
            else:
                own = {member: proposals.own[member]} if strategy.wants_own else {}
                false[member] = strategy.compute(self._context(step, rank, own, proposals))
        return false

    def _turns(self, step: int) -> list[tuple[PeerId, AttackStrategy | None]]:
        return [(member, own[step % len(own)]) for member, own in self._strategies.items()]

    def _context(self, step: int, rank: int, own: Mapping[PeerId, Tensor], proposals: Proposals) -> AttackContext:
        seen = {**own, **proposals.honest}
        return AttackContext(
            honest=torch.stack([*seen.values()]),
            members=tuple(seen),
            slot=Slot(step),
            n=self._committee.n,
            f=self._committee.f,
            byzantine=len(self._strategies),
            rule=self._rule,
            generator=self._generator,
            own=next(iter(own.values()), None),
            centre=proposals.centre,
            gathered=len(proposals.honest) + len(self._strategies),
            rank=rank,
            steps=self._steps,
            are_models=proposals.are_models,
            basis=proposals.basis,
            model=proposals.model,
            gradient_sizes=proposals.gradient_sizes,
            stepped=proposals.centre is not None,
            shapes=proposals.shapes,
            aggregator=proposals.aggregator,
            insider=proposals.insider,
        )


def run_in_lockstep(network: Network, colluders: Colluders, steps: int) -> Iterator[int]:
    """Trains for so many steps, and yields the number of steps taken after each."""
    for step in range(steps):
        proposals = network.propose(step, colluders.training(step))
        network.aggregate(step, {**proposals.honest, **colluders.answer(step, proposals)})
        yield step + 1
