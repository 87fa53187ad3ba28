"""Answers requests for updates and states, and charges each answer to the asker. A new link renews nothing.

A peer gets each of the member's own updates once for free: the round needs its echo, and it needs no more to catch up.
Each piece of a masked sum that it lacks is free once, too.
Every other answer costs one from the peer's budget, also if it resumes a transfer, since the member reads all bytes.

Requests beyond the budget wait, and are not refused: an honest peer would not ask again. The budgets refill with each
round. While requests wait, they also refill with time, because the round may need the asker.
"""

from collections.abc import Callable
from enum import Enum, auto

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import After, RoundEffect, RoundTimer, SendRound, SendState, SendUpdate, Wait
from p2pnode.protocols.rounds.messages import Fetch, Lacks, RoundMessage
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.transfers.budget import Budget

UPDATES_MIN, UPDATES_PER_ROUND = 8, 2.0
"""The rate limit on the updates that a peer may request from this member.

Its budget holds `UPDATES_MIN` updates and two more for each of the f faulty origins. It regains `UPDATES_PER_ROUND` in
each round.
"""

STATES, STATES_PER_ROUND = 2, 1 / 16
"""The rate limit on the states that a peer may request: the size of its budget, and what it regains in each round."""

TRICKLE_BYTES_PER_S = 250_000
"""The bytes per second that f peers with spent budgets get together. Updates and states each have this rate."""

PAUSE_MIN_S, PAUSE_MAX_S = 0.25, 300.0
"""The shortest and the longest time, in seconds, between two answers to a peer whose budget is spent."""


class Held(Enum):
    """The kind of data that a member can send for a digest: its state, its own update, a peer's, or a sum of masks."""

    STATE = auto()
    OWN_UPDATE = auto()
    UPDATE = auto()
    PIECE = auto()


class Serving:
    """The part of a member that answers its peers' requests for updates and states, within a rate limit for each peer.

    `find` returns what kind of data the member can send to a peer now for a round and digest, or None.
    """

    def __init__(self, committee: Committee, plan: Plan, find: Callable[[PeerId, Slot, Digest], Held | None]) -> None:
        self._plan = plan
        self._faulty = max(1, committee.f)
        self._find = find
        self._budgets = {Wait.UPDATE_BUDGET: Budget(UPDATES_MIN + 2 * committee.f), Wait.STATE_BUDGET: Budget(STATES)}
        self._given: dict[Slot, set[tuple[PeerId, Digest]]] = {}
        """The pairs of peer and digest that have had their one free answer, by round."""
        self._waiting: dict[PeerId, dict[tuple[Slot, Digest], int]] = {}
        """The offset of each request that waits. A peer has at most one for each update or state that is here."""
        self._timers: set[Wait] = set()

    @property
    def slots(self) -> set[Slot]:
        """Returns the rounds for which this instance keeps free answers or waiting requests in memory."""
        return {*self._given, *(slot for requests in self._waiting.values() for slot, _ in requests)}

    def request(self, peer: PeerId, slot: Slot, fetch: Fetch) -> list[RoundEffect]:
        """Answers a peer's request with the data, or with `Lacks`.

        A request beyond the peer's budget is queued instead.
        """
        held = self._find(peer, slot, fetch.digest)
        if held is None:
            return [SendRound(RoundMessage(slot, Lacks(fetch.digest)), (peer,))]
        if held in (Held.OWN_UPDATE, Held.PIECE) and (peer, fetch.digest) not in self._given.setdefault(slot, set()):
            self._given[slot].add((peer, fetch.digest))
            return [SendUpdate(peer, slot, fetch.digest, fetch.offset)]
        kind = Wait.STATE_BUDGET if held is Held.STATE else Wait.UPDATE_BUDGET
        if not self._budgets[kind].is_spent(peer):
            self._budgets[kind].charge(peer)
            return [(SendState if held is Held.STATE else SendUpdate)(peer, slot, fetch.digest, fetch.offset)]
        self._waiting.setdefault(peer, {})[slot, fetch.digest] = fetch.offset
        if kind in self._timers:
            return []
        self._timers.add(kind)
        nbytes = self._plan.state_bytes if held is Held.STATE else self._plan.update_bytes[slot.exchange]
        seconds = min(max(PAUSE_MIN_S, self._faulty * nbytes / TRICKLE_BYTES_PER_S), PAUSE_MAX_S)
        return [After(RoundTimer(slot, kind), seconds)]

    def peer_entered(self, peer: PeerId, slot: Slot) -> None:
        """Drops a peer's queued requests for rounds before `slot`, which it no longer needs now that
        it has entered `slot`.
        """
        self._waiting[peer] = {key: offset for key, offset in self._waiting.get(peer, {}).items() if key[0] >= slot}

    def link_ended(self, peer: PeerId) -> None:
        self._waiting.pop(peer, None)

    def next_round(self) -> list[RoundEffect]:
        """Refills all peers' budgets for a new round, and answers the queued requests that they now allow."""
        self._budgets[Wait.UPDATE_BUDGET].refill(UPDATES_PER_ROUND)
        self._budgets[Wait.STATE_BUDGET].refill(STATES_PER_ROUND)
        return self._retry()

    def expired(self, kind: Wait) -> list[RoundEffect]:
        """Gives each peer one more answer of this kind after a pause, and answers the queued
        requests that this allows.
        """
        self._timers.discard(kind)
        self._budgets[kind].refill(1.0)
        return self._retry()

    def forget(self, step: int) -> None:
        self._given = {slot: given for slot, given in self._given.items() if slot.step >= step}

    def _retry(self) -> list[RoundEffect]:
        waiting, self._waiting = self._waiting, {}
        return [
            effect
            for peer, requests in waiting.items()
            for (slot, digest), offset in requests.items()
            for effect in self.request(peer, slot, Fetch(digest, offset))
        ]
