"""Attacks that break no rule of the protocol, and cost time or bytes. So no peer can blame the node for them."""

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from p2pnode.protocols.effects import Proposal
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import (
    After,
    RoundEffect,
    RoundEvent,
    RoundReceived,
    RoundTimer,
    SendRound,
    SendState,
    SendUpdate,
    UpdateKept,
    Wait,
)
from p2pnode.protocols.rounds.messages import PREFIX_BYTES, Fetch, RoundMessage, Vouch
from p2pnode.protocols.rounds.sequence import Rounds

FLOODS_MAX = 4
"""Floods of requests in one round, each on a new link."""

FLOOD_S = 0.1
"""Seconds that the victim has to answer a flood, before its link closes."""

_FLOODED_UPDATES = 16
_REPEATS = 4


@dataclass(frozen=True, slots=True)
class Throttle:
    """Send the rest of the last throttled transfer to this peer. Of the next, send the head, and then at this rate."""

    to: PeerId
    bytes_per_s: float


@dataclass(frozen=True, slots=True)
class HangUp:
    """Close the link to this peer, and open a new one."""

    peer: PeerId


type LinkAction = Throttle | HangUp
"""What only an attacker does with its links."""


class _ProposalDue(RoundTimer):
    """The peers' patience is nearly over."""


class _FloodOver(RoundTimer):
    """The victim has had the time to answer."""

    @property
    def ends_with_round(self) -> bool:
        return False


class Delays:
    """Filters the effects of one node. `attacks` has the parameter of each of its attacks, or 0."""

    def __init__(self, rounds: Rounds, attacks: Mapping[str, float], colluders: Collection[PeerId]) -> None:
        self._rounds = rounds
        self._attacks = attacks
        self._victim = victim_of(colluders, rounds.party.committee.n)
        self._updates: deque[tuple[Slot, Digest]] = deque(maxlen=_FLOODED_UPDATES)
        self._throttled = Slot(-1)
        self._out: list[RoundEffect | LinkAction] = []
        self._begin(0.0)

    def _begin(self, now: float) -> None:
        self._slot, self._began = self._rounds.position, now
        self._proposals: list[SendRound] | None = [] if "just-in-time" in self._attacks else None
        """Those held back; None once they are due."""
        self._timed = False
        self._floods = 0

    def take(self, event: RoundEvent) -> bool:
        """Returns whether the event is for the attacks alone."""
        match event:
            case _ProposalDue(self._slot):
                self._out += self._proposals or ()
                self._proposals = None
            case _FloodOver():
                self._out.append(HangUp(self._victim))
            case UpdateKept(slot, digest):
                self._updates.append((slot, digest))
            case RoundReceived(self._victim, RoundMessage(slot, Vouch(state))) if "request-flood" in self._attacks:
                self._flood(slot, state)
        return isinstance(event, _ProposalDue | _FloodOver)

    def tamper(self, effects: list[RoundEffect], now: float) -> list[RoundEffect | LinkAction]:
        if self._rounds.position != self._slot or (self._rounds.busy and not self._timed):
            self._begin(now)
        for effect in effects:
            match effect:
                case SendRound(RoundMessage(_, Proposal())) if self._proposals is not None:
                    self._proposals.append(effect)
                case SendUpdate(self._victim) | SendState(self._victim):
                    self._answer(effect)
                case _:
                    self._out.append(effect)
        self._time_proposal(now)
        out, self._out = self._out, []
        return out

    def _time_proposal(self, now: float) -> None:
        """The peers' patience begins with n−f certificates, which this node has at about the same time."""
        current, quorum = self._rounds.round, self._rounds.party.committee.gather_quorum
        if self._proposals is None or self._timed or current is None or len(current.certificates) < quorum:
            return
        self._timed = True
        seconds = self._attacks["just-in-time"] * self._rounds.plan.patience(now - self._began)
        self._out.append(After(_ProposalDue(self._slot, Wait.PATIENCE), seconds))

    def _answer(self, answer: SendUpdate | SendState) -> None:
        """Answer a request of the victim. Only its first in a round is throttled: others would wait behind that."""
        attacks, plan = self._attacks, self._rounds.plan
        if "ignore-requests" in attacks:
            return
        if "unfinished" in attacks or "trickle" in attacks:
            if answer.slot <= self._throttled:
                return
            self._throttled = answer.slot
            nbytes = plan.update_bytes.get(answer.slot.exchange, 0) if isinstance(answer, SendUpdate) else 0
            rate = (PREFIX_BYTES + (nbytes or plan.state_bytes)) / attacks["trickle"] if "trickle" in attacks else 0.0
            self._out.append(Throttle(answer.to, rate))
        self._out.append(answer)

    def _flood(self, slot: Slot, state: Digest) -> None:
        """The victim vouches in each round, and on each new link."""
        if self._floods == FLOODS_MAX:
            return
        self._floods += 1
        for of, digest in [(slot, state), *self._updates] * _REPEATS:
            self._out.append(SendRound(RoundMessage(of, Fetch(digest)), (self._victim,)))
        if self._floods < FLOODS_MAX:
            self._out.append(After(_FloodOver(slot, Wait.PATIENCE), FLOOD_S))


def victim_of(colluders: Collection[PeerId], n: int) -> PeerId:
    """The first honest member that a colluder follows. If it asks its peers in their order, it meets them first."""
    honest = (PeerId(one) for one in range(n) if one not in colluders and (one + 1) % n in colluders)
    return next(honest, PeerId(0))
