"""Decides when a member that lags gives up its round, and fetches a later state instead."""

from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import Wait
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.timing.waits import Waits
from p2pnode.protocols.rounds.transfers.downloads import STATE, Downloads


class Lagging:
    """The rules that decide when a member that has fallen behind fetches a later state, and skips its rounds.

    A state costs far more bytes than a round, so it is the last resort.

    Args:
        retained: The number of past rounds that the peers keep.
        vouches: The rounds and states that the peers have announced.
        downloads: The member's open requests.
        waits: The timers of the present round.
        stuck_s: The least seconds for which the member waits for a round that the peers have left but still keep.
    """

    def __init__(self, retained: int, vouches: Vouches, downloads: Downloads, waits: Waits, stuck_s: float) -> None:
        self._retained = retained
        self._vouches = vouches
        self._downloads = downloads
        self._waits = waits
        self._stuck_s = stuck_s
        self._given_up: Slot | None = None

    def gives_up(self, position: Slot, now: float) -> bool:
        """Returns whether the member gives up the round `position` and fetches a state,
        because its peers are far ahead.

        Once the member has given a round up, it stays so. Otherwise a peer could end the transfer of the state.
        """
        if not self._vouches.have_left(position):
            return False
        if self._given_up != position and self._is_hopeless(position, now):
            self._given_up = position
        return self._given_up == position

    def awaits_state(self, position: Slot) -> bool:
        """Returns whether the member is fetching a state, and must not apply a round that its peers have forgotten.

        Otherwise a peer could interrupt the transfer again and again by serving old rounds.
        """
        return self._forgotten(position) > 0 and STATE in self._downloads.asking

    def _is_hopeless(self, position: Slot, now: float) -> bool:
        """Returns whether the member cannot expect to complete the round `position` from its peers' records.

        That is so if the peers have forgotten the round, or if no missing update is on its way after a wait of
        `stuck_s` seconds. A round that they have only just forgotten may still be arriving, and they keep the next one.
        """
        coming = self._downloads.updates_are_coming(now)
        if self._forgotten(position) > (1 if coming else 0):
            return True
        seconds = self._downloads.timeout(self._stuck_s)
        if coming and self._waits.is_over(Wait.DECISION, seconds):
            self._waits.cancel(Wait.DECISION)
        return self._waits.is_over(Wait.DECISION, seconds)

    def _forgotten(self, position: Slot) -> int:
        """Returns how many rounds from `position` on the peers no longer keep.

        It is 0 or less if they keep them all.
        """
        return self._vouches.frontier.step - position.step - self._retained
