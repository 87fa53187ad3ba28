"""What a member knows of the others: in which round they are, and with which state."""

from collections import Counter

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.handover import Handover
from p2pnode.protocols.rounds.messages import Members, Vouch

VOUCHES_MAX = 4
"""Latest rounds for which a member's state is kept."""


class Vouches:
    """The states that members vouch for. Links authenticate them and nobody forwards them, so they are not signed."""

    def __init__(self, committee: Committee) -> None:
        self.at: dict[PeerId, Slot] = {}
        """The round of each peer that has named one on its present link."""
        self.handover = Handover(committee)
        self._left_at: dict[PeerId, Slot] = {}
        self._serials: dict[PeerId, int] = {}
        self._states: dict[PeerId, dict[Slot, Digest]] = {member: {} for member in committee.members}

    def take(self, peer: PeerId, slot: Slot, vouch: Vouch) -> bool:
        """Note a peer's vouch. Returns whether the peer has entered a later round."""
        before = self.at.get(peer, Slot(-1))
        if vouch.serial <= self._serials.get(peer, -1) or slot < before:
            return False
        self.at[peer], self._serials[peer] = slot, vouch.serial
        self.note(peer, slot, vouch.state)
        return slot > before

    def note(self, member: PeerId, slot: Slot, state: Digest) -> None:
        states = self._states[member]
        states[slot] = state
        if len(states) > VOUCHES_MAX:
            del states[next(iter(states))]

    def left(self, peer: PeerId, slot: Slot, state: Digest) -> None:
        """Note the vouch of a peer that has left for the next network. It outlasts the link."""
        self._left_at[peer] = slot
        self.note(peer, slot, state)

    def link_ended(self, peer: PeerId) -> None:
        """The peer may return in an earlier round."""
        self.at.pop(peer, None)
        self._serials.pop(peer, None)

    def present(self, slot: Slot) -> Members:
        """The peers that are in this round."""
        return tuple(sorted(peer for peer, at in self.at.items() if at == slot))

    def states(self, slot: Slot) -> dict[PeerId, Digest]:
        return {member: states[slot] for member, states in self._states.items() if slot in states}

    def holders(self, slot: Slot, state: Digest | None) -> set[PeerId]:
        return {member for member, vouched in self.states(slot).items() if vouched == state}

    def vouched(self, slot: Slot) -> Digest | None:
        """The state with the most vouches, if one of them must be honest. The first member breaks a tie."""
        states = (state for state, _ in Counter(self.states(slot).values()).most_common())
        return next((state for state in states if self.handover.has_honest(self.holders(slot, state))), None)

    @property
    def frontier(self) -> Slot:
        """The latest round that an honest peer must have reached."""
        at, ahead = self.at | self._left_at, []
        for peer in sorted(at, key=at.__getitem__, reverse=True):
            ahead.append(peer)
            if self.handover.has_honest(ahead):
                return at[peer]
        return Slot(-1)
