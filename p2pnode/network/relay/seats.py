"""Shares a relay's connections among source addresses. Pure.

No address has a fixed limit, as a whole consortium may sit behind one. But at a full relay, the address that holds the
most gives way. So a flood displaces only itself.
"""

from collections.abc import Hashable


class Seats[Guest: Hashable]:
    """At most `capacity` guests, by source."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._sources: dict[Guest, str] = {}
        self._guests: dict[str, dict[Guest, None]] = {}

    def __len__(self) -> int:
        return len(self._sources)

    def __contains__(self, guest: Guest) -> bool:
        return guest in self._sources

    def push(self, guest: Guest, source: str) -> Guest | None:
        """Seat a guest in any case. Returns the one who must leave for it: the oldest of the largest source."""
        self._seat(guest, source)
        return self._unseat(next(iter(self._largest()))) if len(self) > self.capacity else None

    def offer(self, guest: Guest, source: str) -> Guest | None:
        """Seat a guest if that is fair. Returns the one who must leave: the newest of the largest source, or itself."""
        self._seat(guest, source)
        if len(self) <= self.capacity:
            return None
        largest = self._largest()
        return self._unseat(next(reversed(largest)) if len(largest) > len(self._guests[source]) else guest)

    def leave(self, guest: Guest) -> None:
        if guest in self._sources:
            self._unseat(guest)

    def _largest(self) -> dict[Guest, None]:
        return max(self._guests.values(), key=len)

    def _seat(self, guest: Guest, source: str) -> None:
        self._sources[guest] = source
        self._guests.setdefault(source, {})[guest] = None

    def _unseat(self, guest: Guest) -> Guest:
        source = self._sources.pop(guest)
        del self._guests[source][guest]
        if not self._guests[source]:
            del self._guests[source]
        return guest
