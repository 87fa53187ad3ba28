"""Keeps a stale model out of the exchanges. Pure.

A joiner has the initial weights, and a node that was away has old ones. Its vector would use up one of the f that a
rule tolerates. So it proposes the median of 2f+1 peers' vectors of the same slot instead, which lies within the range
of the honest ones in each coordinate. Any number of nodes can do so at once, and no further bytes travel.

If all members are stale, as after a power cut of all, such vectors never come. The wait for them is therefore bounded.
"""

from collections.abc import Collection
from dataclasses import dataclass

from p2pnode.node.events import NodeEffect
from p2pnode.protocols.header import Slot


@dataclass(slots=True)
class Resync:
    """A proposal that the node takes from its peers.

    Args:
        slot: of the proposal.
        fallback: the job that computes it from the node's own model.
        requested: whether the peers' vectors have arrived, and their median is being computed.
    """

    slot: Slot
    fallback: NodeEffect
    requested: bool = False


class ModelAge:
    """Knows which slices of a node's model missed their last exchange.

    Args:
        slices: of the model.
        model_step: completed steps of the model with which the node starts.
        proposed: slots whose proposals the node saved before a restart. It must repeat these.
        joins: whether the node is new to a network that has trained.
    """

    def __init__(self, slices: int, model_step: int, proposed: Collection[Slot] = (), joins: bool = False) -> None:
        self.joins = joins
        self._slices = slices
        self._proposed = frozenset(proposed)
        self.accept(model_step)

    def accept(self, step: int) -> None:
        """Count the model as current at the start of this step: no peer has a later one."""
        self._exchanged = {last % self._slices: last for last in range(step - self._slices, step)}

    def completed(self, step: int) -> None:
        """Record that the model has the outcome of this step."""
        self._exchanged[step % self._slices] = step
        self.joins = self.joins and min(self._exchanged.values()) < 0

    def is_stale(self, slot: Slot) -> bool:
        """Whether the node's own proposal for this slot would come from a stale model."""
        return self._exchanged[slot.step % self._slices] < slot.step - self._slices and slot not in self._proposed
