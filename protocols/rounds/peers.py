"""Tracks what a member knows of its peers: in which round each is, and which state it claims to hold."""

from collections import Counter

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.handover import Handover
from p2pnode.protocols.rounds.messages import Members, Vouch

VOUCHES_MAX = 4
"""The number of latest rounds for which a member remembers the state that each peer has announced."""


class Vouches:
    """A record of the state that each member has announced (vouched for) in its latest rounds.

    The announcements are not signed, because the links authenticate them and nobody forwards them.

    Args:
        committee: The members, and how many of them may be faulty.
        initial: The round with which the run begins, if it is one of this network. Nobody has computed its state, so
            any member's will do. Unlike processors may draw different initial weights from one seed.
    """

    def __init__(self, committee: Committee, initial: Slot | None = None) -> None:
        self.initial = initial
        self.decided: tuple[Slot, Digest] | None = None
        """A round and the base that it has decided on. No other state counts in that round."""
        self.at: dict[PeerId, Slot] = {}
        """The round that each peer has last announced on its present link."""
        self.handover = Handover(committee)
        self._left_at: dict[PeerId, Slot] = {}
        self._serials: dict[PeerId, int] = {}
        self._states: dict[PeerId, dict[Slot, Digest]] = {member: {} for member in committee.members}

    def take(self, peer: PeerId, slot: Slot, vouch: Vouch) -> bool:
        """Records a peer's announcement of its round and state, and returns whether the peer has entered a later round.

        An announcement that is older than the last one on this link is dropped.
        """
        before = self.at.get(peer, Slot(-1))
        if vouch.serial <= self._serials.get(peer, -1) or slot < before:
            return False
        self.at[peer], self._serials[peer] = slot, vouch.serial
        self.note(peer, slot, vouch.state)
        return slot > before

    def note(self, member: PeerId, slot: Slot, state: Digest) -> None:
        """Records that a member holds `state` in this round. Only its latest `VOUCHES_MAX` rounds are kept."""
        states = self._states[member]
        states[slot] = state
        if len(states) > VOUCHES_MAX:
            del states[next(iter(states))]

    def left(self, peer: PeerId, slot: Slot, state: Digest) -> None:
        """Records the round and state that a peer took along to the next network.

        The record outlasts the peer's link.
        """
        self._left_at[peer] = slot
        self.note(peer, slot, state)

    def link_ended(self, peer: PeerId) -> None:
        """Forgets in which round a disconnected peer is, because it may return in an earlier one after a restart."""
        self.at.pop(peer, None)
        self._serials.pop(peer, None)

    def present(self, slot: Slot) -> Members:
        """Returns the connected peers that are in this round now, in increasing order."""
        return tuple(sorted(peer for peer, at in self.at.items() if at == slot))

    def states(self, slot: Slot) -> dict[PeerId, Digest]:
        """Returns the digest of the state that each member has announced for this round."""
        return {member: states[slot] for member, states in self._states.items() if slot in states}

    def holders(self, slot: Slot, state: Digest | None) -> set[PeerId]:
        """Returns the members that have announced this state for this round."""
        return {member for member, vouched in self.states(slot).items() if vouched == state}

    def vouched(self, slot: Slot) -> Digest | None:
        """Returns the digest of a state that at least one honest member surely holds in this round, or None.

        If several qualify, it returns the one that more members announced than any other. A tie gives None, except in
        the `initial` round, where the lowest member breaks it.
        """
        leading = self.credible(slot)
        if len(leading) > 1 and slot != self.initial:
            first, second = (len(self.holders(slot, state)) for state in leading[:2])
            return leading[0] if first > second else None
        return next(iter(leading), None)

    def credible(self, slot: Slot) -> list[Digest]:
        """Returns the states of this round that the faulty members alone cannot have announced, the commonest first.

        There are several only if more members are faulty than the network tolerates.
        """
        states = [state for state, _ in Counter(self.states(slot).values()).most_common()]
        if self.decided is not None and self.decided[0] == slot:
            states = [self.decided[1]]
        return [state for state in states if self.handover.has_honest(self.holders(slot, state))]

    def have_left(self, slot: Slot) -> bool:
        """Returns whether the `frontier` is beyond this round. It is cheaper to ask than the frontier itself."""
        return self.handover.has_honest([peer for peer, at in (self.at | self._left_at).items() if at > slot])

    @property
    def frontier(self) -> Slot:
        """Returns the latest round that so many peers have reached that one of them must be honest, or `Slot(-1)`."""
        at, ahead = self.at | self._left_at, []
        for peer in sorted(at, key=at.__getitem__, reverse=True):
            ahead.append(peer)
            if self.handover.has_honest(ahead):
                return at[peer]
        return Slot(-1)
