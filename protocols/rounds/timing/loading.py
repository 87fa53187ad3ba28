"""Holds back a member's first update while its peers start or load their models, so that none of them loses a round.

A member that has just started, or restarted, sends `Begin` to all as soon as one of these holds:

* every peer has vouched for its round;
* `Plan.wait_at_start` has passed since n−f members had its state, so since the network could have begun;
* f+1 peers have sent `Begin` or proposed, so an honest one has. This also lets one member rejoin a running network.

It neither trains nor proposes until n−f members have done so, as in Bracha's broadcast. Then f+1 honest ones have, and
all honest members begin within two message delays, whatever the others tell whom. A member that began alone would
mistake its peers' wait for their training time, and one that began last would cut its training short.

A member then never waits again. So absent or Byzantine members delay a start by that time at most, all together, and
cannot shorten the wait. A change of members is no start: the nodes run on, and do not wait for a joiner. A member that
does not wait sends `Begin` only in answer to one.
"""

from collections.abc import Callable
from collections.abc import Set as AbstractSet

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.effects import After, Notice, RoundEffect, RoundTimer, SendRound, Wait
from p2pnode.protocols.rounds.messages import Begin, RoundMessage
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.plan import Plan

QUIET_S = 10.0
"""The seconds that a starting member waits before it warns its owner of the peers that have not started.

Sites that start together are a few seconds apart, and should cause no warning.
"""


def how_to_begin(committee: Committee) -> str:
    """Returns advice for site owners on how to begin training without waiting for absent members.

    f+1 sites must stop waiting, because the others follow once so many have proposed an update.
    """
    return f"set start_wait_s = 0 in node.toml at {committee.ready_amplification_quorum} sites, and restart these"


def why_waiting(committee: Committee, seconds: float) -> str:
    """Returns the warning about a peer that has not started, for which a member waits so many more seconds."""
    return (
        f"it has not started, cannot be reached, or still loads. The network begins without it in {seconds:.0f} s. "
        f"Remedy: start it. To begin without it sooner, {how_to_begin(committee)}"
    )


class Loading:
    """The wait of a member that has just started, during which it holds back its first update
    until its peers are ready.

    Args:
        party: The member that this instance acts as.
        seconds: The longest wait. The member does not wait if it is 0, or if f is 0.
        vouches: The rounds and states that the peers have announced.
        convicted: The members that are not worth a wait, because they provably equivocated. The caller adds to them.
        emit: The function that takes each message, timer and warning.

    Attributes:
        deadline: The time at which the member sends `Begin` at the latest. It is None before its timer runs, and
            afterwards.
    """

    def __init__(
        self,
        party: Context,
        seconds: float,
        vouches: Vouches,
        convicted: AbstractSet[PeerId],
        emit: Callable[[RoundEffect], None],
    ) -> None:
        self.is_over = not seconds or not party.committee.f
        self._party = party
        self._seconds = seconds
        self._vouches = vouches
        self._convicted = convicted
        self._emit = emit
        self._willing: set[PeerId] = set()
        """The members that have sent `Begin` or proposed an update."""
        self._expired = False
        self.deadline: float | None = None

    def absent(self, slot: Slot) -> set[PeerId]:
        """Returns the peers that the starting member still waits for, because they have not reached this round.

        A link is not enough, since a connected peer may still replay earlier rounds. The set is empty once the wait is
        over.
        """
        peers = () if self.is_over else self._party.committee.receivers(self._party.me)
        return {peer for peer in peers if peer not in self._convicted and self._vouches.at.get(peer, Slot(-1)) < slot}

    def proposed(self, peer: PeerId) -> None:
        """Records that a peer has proposed an update, and so has ended its own wait at the start.

        The peer itself must have sent the proposal, because a forwarded one may be from before a power cut.
        """
        self._willing.add(peer)

    def asked_to_begin(self, peer: PeerId, slot: Slot) -> None:
        """Records a peer's `Begin`. `slot` is the round that this member has reached."""
        self._willing.add(peer)
        if self.is_over:
            self._announce(slot)

    def retransmit(self, peer: PeerId, slot: Slot) -> None:
        """Repeats this member's `Begin` for a peer that has a new link, and may have restarted."""
        if self._party.me in self._willing:
            self._emit(SendRound(RoundMessage(slot, Begin()), (peer,)))

    def _announce(self, slot: Slot) -> None:
        party = self._party
        if party.me not in self._willing:
            self._willing.add(party.me)
            self._emit(SendRound(RoundMessage(slot, Begin()), tuple(party.committee.receivers(party.me))))

    def ends(self, plan: Plan, slot: Slot, now: float, *, confirmed: bool) -> bool:
        """Returns whether the wait at the start is over, so that the member may train and propose in this round.

        Call it until it returns True. It starts the wait's timers once n−f members have the member's state
        (`confirmed`).
        """
        has_honest = self._vouches.handover.has_honest(self._willing)
        if self._expired or has_honest or plan.is_closing(slot) or not self.absent(slot):
            self._announce(slot)
        self.is_over = plan.is_closing(slot) or len(self._willing) >= self._party.committee.gather_quorum
        if self._party.me in self._willing:
            self.deadline = None
        elif confirmed and self.deadline is None:
            self.deadline = now + self._seconds
            self._emit(After(RoundTimer(slot, Wait.LOADING), self._seconds))
            self._emit(After(RoundTimer(slot, Wait.LOADING_NOTICE), QUIET_S))
        return self.is_over

    def expired(self, what: Wait, slot: Slot) -> None:
        """Handles an expired timer: it either lets the member send `Begin`, or warns of each absent peer.

        `slot` is the round that the member has reached by now.
        """
        if what is Wait.LOADING:
            self._expired = True
        elif not self._expired:
            reason = why_waiting(self._party.committee, self._seconds - QUIET_S)
            for peer in sorted(self.absent(slot)):
                self._emit(Notice("waits for start", reason, peer))
