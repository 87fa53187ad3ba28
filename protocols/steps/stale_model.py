"""Keeps a stale model out of the exchanges.

A new member has the initial weights, and a node that was away has old ones. Its vector would use up one of the f that a
rule tolerates. So it *resynchronises*: it proposes the median of 2f+1 peers' vectors of the same slot, which lies
within the honest range in each coordinate. Any number of nodes can do so at once, and no further bytes travel.

A node that lags does the same in each step that its peers have ended, if the network waits for slow members. Its
training would count at no peer, and would keep it behind for ever. That does not apply in circles.

If all members are stale, as after a power cut of all, such vectors never come. The wait for them is therefore bounded.
"""

from collections.abc import Collection
from dataclasses import dataclass

from p2pnode.protocols.committee import honest_majority_quorum, one_honest_quorum
from p2pnode.protocols.effects import Aggregate
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.agreements import Agreements
from p2pnode.protocols.steps.effects import NodeEffect
from p2pnode.protocols.steps.progress import Progress


class ModelAge:
    """Records in which step each slice of a node's model was last exchanged.

    Args:
        slices: The number of slices into which the model is cut.
        model_step: The number of steps that the model has completed when the node starts.
        proposed: The slots whose proposals the node saved before a restart. It must repeat these, stale or not.
        joins: Whether the node is new to a network that has trained. It stays True until each slice was exchanged.
    """

    def __init__(self, slices: int, model_step: int, proposed: Collection[Slot] = (), joins: bool = False) -> None:
        self.joins = joins
        self._slices = slices
        self._proposed = frozenset(proposed)
        self.accept(model_step)

    def accept(self, step: int) -> None:
        """Counts the model as current at the start of this step, because no peer is known to have a later one."""
        self._exchanged = {last % self._slices: last for last in range(step - self._slices, step)}

    def completed(self, step: int) -> None:
        """Records that the model has adopted the result of this step."""
        self._exchanged[step % self._slices] = step
        self.joins = self.joins and min(self._exchanged.values()) < 0

    def is_stale(self, slot: Slot, *, is_late: bool = False) -> bool:
        """Returns whether a new proposal for this slot `is_late`, or would come from a slice that missed a step."""
        has_missed = self._exchanged[slot.step % self._slices] < slot.step - self._slices
        return (is_late or has_missed) and slot not in self._proposed


@dataclass(slots=True)
class Resync:
    """A proposal that the node is taking from its peers.

    Args:
        slot: The slot in which the node will propose it.
        fallback: The job that would compute the proposal from the node's own model.
        requested: Whether the peers' vectors have arrived, so that the caller is computing their median.
    """

    slot: Slot
    fallback: NodeEffect
    requested: bool = False


class Resynchroniser:
    """Replaces each proposal that would come from a stale model by the median of the peers' proposals.

    Args:
        age: The age of the node's model. With None, the node always proposes its own vector, as a Byzantine node does.

    Attributes:
        pending: The proposal that is being replaced, or None in an ordinary step.
    """

    def __init__(self, progress: Progress, agreements: Agreements, age: ModelAge | None) -> None:
        self.age = age
        self.pending: Resync | None = None
        self._progress = progress
        self._agreements = agreements

    def unless_stale(self, slot: Slot | None, job: NodeEffect) -> list[NodeEffect]:
        """Returns the job that computes the proposal of `slot`, or withholds it and begins to wait for the peers."""
        progress = self._progress
        if slot is None or self.age is None or not (peers := progress.peers(slot.step)):
            return [job]
        if not self.age.is_stale(slot, is_late=progress.plan.patience_max_s > 0 and progress.is_overtaken_by(peers)):
            return [job]
        self.pending = Resync(slot, job)
        return []

    @property
    def awaited_slot(self) -> Slot | None:
        """Returns the slot in which the node waits for its peers' vectors because its model is stale, if any."""
        if self.pending is None or self.pending.requested or self._progress.finished:
            return None
        return self.pending.slot

    def proceed(self, *, stalled: bool) -> list[NodeEffect]:
        """Requests the median once 2f+1 peers' vectors are delivered.

        If the node has `stalled`, f+1 vectors suffice. With fewer, it falls back on its own model.
        """
        if (pending := self.pending) is None or (slot := self.awaited_slot) is None:
            return []
        f = self._progress.exchanging(slot.step).f
        if len(self._agreements.received_from(slot)) >= (
            one_honest_quorum(f) if stalled else honest_majority_quorum(f)
        ):
            pending.requested = True
            return [Aggregate(self._agreements.gathered(slot), slot)]
        if not stalled:
            return []
        self.end()
        self.accept(slot.step)
        return [pending.fallback]

    def replaces(self, slot: Slot) -> bool:
        """Returns whether the node is taking its proposal for this slot from its peers."""
        return self.pending is not None and self.pending.slot == slot

    def end(self) -> None:
        """Forgets the pending proposal, because the node has it now, or has left its step."""
        self.pending = None

    def accept(self, step: int) -> None:
        """Counts the model as current at the start of this step."""
        if self.age is not None:
            self.age.accept(step)

    def completed(self, step: int) -> None:
        """Records that the model has adopted the result of this step."""
        if self.age is not None:
            self.age.completed(step)
