"""Decides when a member that lags gives up its round, and fetches a later state instead."""

from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import Wait
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.timing.waits import Waits
from p2pnode.protocols.rounds.transfers.downloads import STATE, Downloads


class Lagging:
    """A state costs far more bytes than a round, so it is the last resort.

    Args:
        retained: past rounds that the peers keep.
        stuck_s: seconds for which the member waits for a round that they still keep.
    """

    def __init__(self, retained: int, vouches: Vouches, downloads: Downloads, waits: Waits, stuck_s: float) -> None:
        self._retained = retained
        self._vouches = vouches
        self._downloads = downloads
        self._waits = waits
        self._stuck_s = stuck_s
        self._given_up: Slot | None = None

    def gives_up(self, position: Slot, now: float) -> bool:
        """Whether the peers have left this round for good. The answer then stands, so no peer can end the transfer."""
        if self._vouches.frontier <= position:
            return False
        if self._given_up != position and self._is_hopeless(position, now):
            self._given_up = position
        return self._given_up == position

    def awaits_state(self, position: Slot) -> bool:
        """Whether the member must not apply its round: else a peer could interrupt the transfer with old rounds."""
        return self._forgotten(position) > 0 and STATE in self._downloads.asking

    def _is_hopeless(self, position: Slot, now: float) -> bool:
        """Whether the peers have forgotten the round, or nothing that the member lacks of it is on its way.

        A round that they have only just forgotten may still be arriving, and they keep the next one.
        """
        coming = self._downloads.updates_are_coming(now)
        if self._forgotten(position) > (1 if coming else 0):
            return True
        if coming and self._waits.is_over(Wait.DECISION, self._stuck_s):
            self._waits.cancel(Wait.DECISION)
        return self._waits.is_over(Wait.DECISION, self._stuck_s)

    def _forgotten(self, position: Slot) -> int:
        """The rounds from this one on that the peers no longer keep."""
        return self._vouches.frontier.step - position.step - self._retained
