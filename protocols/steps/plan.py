"""Defines the slots of a run and their order.

A step consists of *exchanges*, and each exchange is an averaging agreement of one or more *sub-rounds*. A *slot*,
`Slot(step, exchange, sub_round)`, names one sub-round. Each member proposes one vector in each slot. A step of
`trimmed` has a single exchange, whose vectors are models.
"""

from dataclasses import dataclass
from typing import Literal

from p2pnode.protocols.committee import Committee, halvings_for_step
from p2pnode.protocols.header import Slot

What = Literal["model", "parameters", "gradient"]


@dataclass(frozen=True, slots=True)
class Exchange:
    """One of the averaging agreements of which each step consists.

    Args:
        what: The meaning of the vectors. A "model" is the model after the local steps. The "parameters" are the model
            before them, and the node takes its gradient at their aggregate. A "gradient" is a gradient or a momentum,
            and the node steps along their aggregate.
        broadcast: The broadcast that carries the vectors, as a key of `BROADCASTS`.
        rule: The full name of the rule by which the caller aggregates them.
        rounds: The number of sub-rounds that halve the honest spread once, twice, and so on. Later steps need more
            halvings (AVG_N in arXiv 2008.00742), and the last entry serves all steps beyond it.
        stragglers_allowed: The number of members that the node does not wait for. The default is f.
    """

    what: What
    broadcast: str
    rule: str
    rounds: tuple[int, ...]
    stragglers_allowed: int | None = None

    def sub_rounds(self, step: int) -> int:
        """Returns the number of sub-rounds in this step, which counts from 0."""
        rounds = self.rounds
        return rounds[0] if len(rounds) == 1 else rounds[min(halvings_for_step(step), len(rounds)) - 1]

    def quorum(self, committee: Committee) -> int:
        """Returns the number of vectors that a node waits for in each sub-round, its own included."""
        return committee.gather_quorum if self.stragglers_allowed is None else committee.n - self.stragglers_allowed

    def echo_batch_size(self, committee: Committee) -> int:
        """Returns how many echoes may leave together: one for each awaited peer, or 0 if each must leave at once."""
        if self.broadcast not in ("signed-echo", "direct-echo"):
            return 0
        return min(committee.gather_quorum, self.quorum(committee)) - 1


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The schedule of a network's steps, which every member knows before they begin.

    Args:
        steps: The step before which the run ends, unless the members change the network.
        exchanges: The exchanges of each step, in their order.
        slices: The number r of parts into which the model is cut. Step t exchanges part t mod r, so a *pass* of r steps
            exchanges the whole model. Usually r is 1.
        last_pass: The first step of the last pass. No node skips beyond it, so that all end with nearly the same model.
        total: Whether any exchange has a total broadcast, in which a slow peer may ask for any member's vector.
        circle: The size of a circle and the Byzantine members that it tolerates, or None if all members exchange
            vectors with each other.
        patience_s: The seconds for which a node that has a quorum of vectors may always wait for the other members.
        patience_max_s: That wait grows with the length of a step, up to these seconds.
        prefetch_until: The node computes the gradient of each step before this one while it still waits in the step
            before. It is 0 unless the network allows stale gradients.
        chained: Whether a proposal travels as its difference from the sender's earlier one.
    """

    steps: int
    exchanges: tuple[Exchange, ...]
    slices: int
    last_pass: int
    total: bool
    circle: Committee | None
    patience_s: float
    patience_max_s: float
    prefetch_until: int
    chained: bool = False

    @property
    def announces_steps(self) -> bool:
        """Returns whether a node tells all peers when it enters a step, so that they do not wait on behind it."""
        return self.circle is None and bool(self.patience_s or self.patience_max_s)

    def has(self, slot: Slot) -> bool:
        """Returns whether the run has this slot. A Byzantine peer may name any other."""
        return (
            slot.step < self.steps
            and slot.exchange < len(self.exchanges)
            and slot.sub_round < self.exchanges[slot.exchange].sub_rounds(slot.step)
        )

    def after(self, slot: Slot) -> Slot:
        """Returns the slot that follows: the next sub-round, or else the first one of the next exchange or step."""
        if slot.sub_round + 1 < self.exchanges[slot.exchange].sub_rounds(slot.step):
            return Slot(slot.step, slot.exchange, slot.sub_round + 1)
        return self.next_exchange(slot) or Slot(slot.step + 1)

    def next_exchange(self, slot: Slot) -> Slot | None:
        """Returns the first slot of the same step's next exchange, or None in its last exchange."""
        return Slot(slot.step, slot.exchange + 1) if slot.exchange + 1 < len(self.exchanges) else None

    def slot_of_result(self, slot: Slot) -> Slot | None:
        """Returns the slot in which the node proposes the result of this slot's exchange unchanged, if there is one."""
        return self.next_exchange(slot) if self.exchanges[slot.exchange].what == "model" else None
