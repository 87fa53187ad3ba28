"""Turns timers into conditions, so that a rule can ask whether a wait is over."""

from collections.abc import Callable

from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import After, RoundTimer, Wait


class Waits:
    """The timers of the present round, which a rule can query as conditions. `start` takes each new timer's effect."""

    def __init__(self, slot: Slot, start: Callable[[After], None]) -> None:
        self._slot = slot
        self._start = start
        self._over: dict[Wait, bool] = {}

    def enter(self, slot: Slot) -> None:
        if slot != self._slot:
            self._slot, self._over = slot, {}

    def is_over(self, wait: Wait, seconds: float) -> bool:
        """Returns whether the timer of this wait has expired.

        The first call in a round starts it, to run for `seconds`.
        """
        if wait not in self._over:
            self._over[wait] = False
            self._start(After(RoundTimer(self._slot, wait), seconds))
        return self._over[wait]

    def expired(self, slot: Slot, wait: Wait) -> None:
        if slot == self._slot and wait in self._over:
            self._over[wait] = True

    def cancel(self, wait: Wait) -> None:
        self._over.pop(wait, None)
