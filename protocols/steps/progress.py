"""Records how far this node has come, and how far its peers claim to have come.

A Byzantine peer can claim any step. A step is *confirmed* once f+1 peers claim it, since one of them is honest.
"""

from collections.abc import Collection, Mapping

from p2pnode.protocols.circle import circle_of
from p2pnode.protocols.committee import Committee, one_honest_quorum
from p2pnode.protocols.effects import Message, WitnessReport
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps.effects import Ends
from p2pnode.protocols.steps.plan import StepPlan


class Progress:
    """The position of one node in its plan, and the positions that its peers have claimed.

    Args:
        party: The member that the node acts as.
        plan: The network's steps.
        step: The step in which the node starts.
        earliest_step: The earliest step for which it has its proposals, and can thus answer its peers.
        retained: The number of past steps for which it still answers, at least 1.

    Attributes:
        position: The slot in which the node is.
        lookahead_slot: The slot after that. It is the last one whose messages the node handles now.
        end: The step before which the network ends, or before which the node awaits the decision on a change.
        latest_steps: The latest step that each member claims to have reached, or −1 before its first message.
        latest_slots: The latest slot that each claims to have entered, if only to train.
        retained_since: The earliest step for which each member claims to answer, by its last `Hello`.
    """

    def __init__(self, party: Context, plan: StepPlan, step: int, earliest_step: int, retained: int) -> None:
        assert retained >= 1
        self.party = party
        self.plan = plan
        self.retained = retained
        self.end = Ends(plan.steps, decided=True)
        self.latest_steps = dict.fromkeys(party.committee.members, -1)
        self.latest_slots = dict.fromkeys(party.committee.members, Slot(-1))
        self.retained_since = dict.fromkeys(party.committee.members, 0)
        self._latest_retained_since = 0
        self._earliest_step = earliest_step
        self._enter(Slot(step))

    # The node's own position.

    def advance(self) -> None:
        """Moves the node to the next slot."""
        self._enter(self.lookahead_slot)

    def jump(self, step: int) -> None:
        """Moves the node to the beginning of a later step. It no longer answers for any step before that."""
        self._earliest_step = step
        self._enter(Slot(step))

    def _enter(self, slot: Slot) -> None:
        self.position = slot
        self.lookahead_slot = self.plan.after(slot)

    @property
    def oldest_retained_step(self) -> int:
        """Returns the oldest step whose messages the node still answers and repeats."""
        return max(self._earliest_step, self.position.step - self.retained)

    @property
    def finished(self) -> bool:
        """Returns whether the node has taken its last step in this network."""
        return self.end.decided and self.position.step >= self.end.step

    def exchanging(self, step: int) -> Committee:
        """Returns the members that exchange vectors with the node in a step, itself included: all, or its circle."""
        party = self.party
        return circle_of(party.me, party.committee, self.plan.circle, party.network, step // self.plan.slices)

    def peers(self, step: int) -> tuple[PeerId, ...]:
        """Returns the other members that exchange vectors with the node in a step."""
        return self.exchanging(step).receivers(self.party.me)

    # The peers' claims.

    def note_message(self, sender: PeerId, message: Message) -> None:
        """Records the step that a message shows its sender to have reached.

        A message about another member's vector shows nothing, since members also echo in the step after their own.
        """
        if isinstance(message, WitnessReport) or message.origin == sender:
            self.latest_steps[sender] = max(self.latest_steps[sender], message.slot.step)
            self.note_entry(sender, message.slot)

    def note_entry(self, sender: PeerId, slot: Slot) -> None:
        """Records a peer's claim that it has entered this slot."""
        self.latest_slots[sender] = max(self.latest_slots[sender], slot)

    def note_hello(self, sender: PeerId, since: int) -> None:
        """Records a peer's claim that it answers for no step before `since`."""
        since = min(since, self.plan.steps - 1)
        self.retained_since[sender] = since
        self._latest_retained_since = max(self.retained_since.values())
        self.latest_steps[sender] = max(self.latest_steps[sender], since)
        self.note_entry(sender, Slot(since))

    def confirmed(self, claims: Mapping[PeerId, int]) -> int:
        """Returns the latest step that the claims of f+1 members of the present step reach or exceed."""
        committee = self.exchanging(self.position.step)
        latest_first = sorted((claims[member] for member in committee.members), reverse=True)
        return latest_first[one_honest_quorum(committee.f) - 1]

    @property
    def frontier(self) -> int:
        """Returns the latest step that an honest peer is known to have reached."""
        return self.confirmed(self.latest_steps)

    @property
    def lag(self) -> int:
        """Returns the number of steps by which an honest peer is known to be ahead of the node."""
        return max(0, self.frontier - self.position.step)

    def is_overtaken_by(self, peers: Collection[PeerId]) -> bool:
        """Returns whether an honest one of these peers is known to have ended, and not skipped, the present slot.

        That is never so in circles. A neighbour has another circle, which may lack the member that this node awaits.
        """
        if self.plan.circle is not None:
            return False
        slot = self.position
        beyond = sum(self.latest_slots[one] > slot and self.retained_since[one] <= slot.step for one in peers)
        return beyond >= one_honest_quorum(self.exchanging(slot.step).f)

    @property
    def any_peer_has_left(self) -> bool:
        """Returns whether any member of the node's present step claims that it does not answer for that step."""
        step = self.position.step
        if self._latest_retained_since <= step:  # This spares the loop below for nearly every message.
            return False
        return any(self.retained_since[member] > step for member in self.exchanging(step).members)

    @property
    def members_here(self) -> int:
        """Returns how many peers of the node's present step claim to have reached that step."""
        step = self.position.step
        return sum(self.latest_steps[member] >= step for member in self.exchanging(step).members)

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        """Returns whether more of these peers claim to have reached the last step than may be Byzantine in it."""
        last_step = self.plan.steps - 1
        there = [peer for peer in done if self.latest_steps[peer] >= last_step]
        if not there:
            return False
        committee = self.exchanging(last_step)
        return sum(peer in committee.members for peer in there) >= one_honest_quorum(committee.f)
