"""Turns timers into conditions, so that a rule can ask whether a wait is over."""

from collections.abc import Callable

from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import After, RoundTimer, Wait


class Waits:
    """The waits of the present round. `start` takes each new timer."""

    def __init__(self, slot: Slot, start: Callable[[After], None]) -> None:
        self._slot = slot
        self._start = start
        self._over: dict[Wait, bool] = {}

    def enter(self, slot: Slot) -> None:
        if slot != self._slot:
            self._slot, self._over = slot, {}

    def is_over(self, wait: Wait, seconds: float) -> bool:
        """Whether so many seconds have passed since the first call in this round."""
        if wait not in self._over:
            self._over[wait] = False
            self._start(After(RoundTimer(self._slot, wait), seconds))
        return self._over[wait]

    def expired(self, slot: Slot, wait: Wait) -> None:
        if slot == self._slot and wait in self._over:
            self._over[wait] = True

    def cancel(self, wait: Wait) -> None:
        self._over.pop(wait, None)
