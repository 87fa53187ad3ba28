"""Holds back a member's first update while its peers start or load their models, so that none of them loses a round.

A member that has just started, or restarted, neither trains nor proposes until one of these holds:

* every peer has vouched for its round, so all train at the same time;
* f+1 peers have proposed, so an honest one has stopped waiting. This lets one member rejoin a running network;
* `Plan.wait_at_start` has passed since n−f members had its state, so since the network could have begun.

It then never waits again. So absent or Byzantine members delay a start by that time at most, all together.
They cannot shorten the wait. A change of members is no start: the nodes run on, and do not wait for a joiner.
"""

from collections.abc import Callable
from collections.abc import Set as AbstractSet

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.effects import After, Notice, RoundEffect, RoundTimer, Wait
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


class Loading:
    """The wait of a member that has just started, during which it holds back its first update
    until its peers are ready.

    Args:
        party: The member that this instance acts as.
        seconds: The longest wait. The member does not wait if it is 0, or if f is 0.
        vouches: The rounds and states that the peers have announced.
        convicted: The members that are not worth a wait, because they provably equivocated. The caller adds to them.
        emit: The function that takes each timer and each warning.

    Attributes:
        deadline: The time at which the wait ends at the latest. It is None before its timer runs, and once it is over.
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
        self._proposers: set[PeerId] = set()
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
        self._proposers.add(peer)

    def ends(self, plan: Plan, slot: Slot, now: float, *, confirmed: bool) -> bool:
        """Returns whether the wait at the start is over, so that the member may train and propose in this round.

        Call it until it returns True. It starts the wait's timers once n−f members have the member's state
        (`confirmed`).
        """
        begun = self._vouches.handover.has_honest(self._proposers)
        self.is_over = self._expired or begun or plan.is_closing(slot) or not self.absent(slot)
        if self.is_over:
            self.deadline = None
        elif confirmed and self.deadline is None:
            self.deadline = now + self._seconds
            self._emit(After(RoundTimer(slot, Wait.LOADING), self._seconds))
            self._emit(After(RoundTimer(slot, Wait.LOADING_NOTICE), QUIET_S))
        return self.is_over

    def expired(self, what: Wait, slot: Slot) -> None:
        """Handles an expired timer: it either ends the wait at the start, or warns of each peer that is still absent.

        `slot` is the round that the member has reached by now.
        """
        if what is Wait.LOADING:
            self._expired = True
        elif not self._expired:
            reason = (
                f"it has not started, cannot be reached, or still loads. The network begins without it in "
                f"{self._seconds - QUIET_S:.0f} s. Remedy: start it. To begin without it sooner, "
                f"{how_to_begin(self._party.committee)}"
            )
            for peer in sorted(self.absent(slot)):
                self._emit(Notice("waits for start", reason, peer))
