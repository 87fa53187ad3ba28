"""A Byzantine member in a change of the network: an honest `Reconfiguration` whose messages pass through lies."""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import NamedTuple

from p2pnode.protocols.ballots import BallotTimer
from p2pnode.protocols.change import (
    STOP_MARGIN,
    Approval,
    Carried,
    ChangeMessage,
    Offer,
    Stop,
    approval,
    stop,
)
from p2pnode.protocols.header import PeerId, Signature
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.reconfiguration import ChangeEffect, Memory, Reconfiguration, SendChange
from p2pnode.testbed.attacks.forged_messages import Sign

LIES = ("silence", "early-stop", "late-stop", "false-proof", "late-offer", "false-accusation")
"""What a Byzantine member can do in a change.

* `silence`: it sends nothing but its other lies.
* `early-stop`, `late-stop`: its stop names step 0, or a late step. With both, peers get different stops.
* `false-proof`: before any approval, it sends a late stop whose document no quorum has approved.
* `late-offer`: as the leader, it puts a late stop of its own into its offer.
* `false-accusation`: it approves a document that claims a proof against an honest member.
"""

_DELAYS = (1, STOP_MARGIN, STOP_MARGIN + 1, 2 * STOP_MARGIN, 10 * STOP_MARGIN)


class Lies(NamedTuple):
    """The lies that all Byzantine members of a run tell.

    Args:
        names: some of `LIES`.
        delay: the steps by which a late stop follows an honest one.
        accusation: the encoded document of `false-accusation`.
    """

    names: frozenset[str]
    delay: int
    accusation: bytes

    @classmethod
    def draw(cls, random: Random, accusation: bytes) -> Lies:
        names = random.sample(LIES, random.choice((0, 1, 1, 2, 2, 2)))
        return cls(frozenset(names), random.choice(_DELAYS), accusation)


class ChangeAttacker(Reconfiguration):
    """Takes the arguments of `Reconfiguration`, the function that signs anything as this member, and its lies."""

    def __init__(
        self,
        party: Context,
        steps: int,
        present_step: Callable[[], int],
        acceptable: Callable[[bytes], bool],
        memory: Memory | None,
        sign: Sign,
        lies: Lies,
    ) -> None:
        super().__init__(party, steps, present_step, acceptable, memory)
        self._sign_anything = sign
        self._lies = lies

    def start(self) -> list[ChangeEffect]:
        return self._tamper(super().start())

    def approve(self, document: bytes) -> list[ChangeEffect]:
        return self._tamper(super().approve(document))

    def handle(self, sender: PeerId, message: ChangeMessage) -> list[ChangeEffect]:
        return self._tamper(super().handle(sender, message))

    def expired(self, timer: BallotTimer) -> list[ChangeEffect]:
        return self._tamper(super().expired(timer))

    def retransmit(self, peer: PeerId) -> list[ChangeEffect]:
        planted = [SendChange(message, peer) for message in self._planted()]
        return [*planted, *self._tamper(super().retransmit(peer))]

    def _planted(self) -> list[ChangeMessage]:
        """Returns the lies with which the member opens each link."""
        names, delay, accusation = self._lies
        messages: list[ChangeMessage] = []
        if "false-accusation" in names:
            signature = self._sign_anything(approval(self.party.network, accusation).statement)
            messages.append(Approval(accusation, signature))
        if "false-proof" in names:
            step, signature = self._signed_stop(self._present_step() + STOP_MARGIN + delay)
            messages.append(Stop(step, signature, Carried(accusation, ())))
        return messages

    def _tamper(self, effects: list[ChangeEffect]) -> list[ChangeEffect]:
        out: list[ChangeEffect] = []
        for effect in effects:
            if not isinstance(effect, SendChange):
                out.append(effect)
                continue
            peers = self.party.committee.receivers(self.party.me) if effect.to is None else (effect.to,)
            told = {peer: self._told(effect.message, peer) for peer in peers}
            out += [SendChange(message, peer) for peer, message in told.items() if message is not None]
        return out

    def _told(self, message: ChangeMessage, peer: PeerId) -> ChangeMessage | None:
        """Returns the message that a peer gets in place of an honest one, if it gets any."""
        names, delay, _ = self._lies
        match message:
            case Stop(step, _, carried) if names & {"early-stop", "late-stop"}:
                steps = [0] * ("early-stop" in names) + [step + delay] * ("late-stop" in names)
                return Stop(*self._signed_stop(steps[peer % len(steps)]), carried)
            case Offer() if "late-offer" in names:
                return self._late_offer(message)
            case _:
                return None if "silence" in names else message

    def _late_offer(self, offer: Offer) -> Offer:
        """The member's late stop takes the place of its true one, or else of the earliest."""
        me = self.party.me
        others = sorted((one for one in offer.stops if one[0] != me), key=lambda one: one[1], reverse=True)
        own = me, *self._signed_stop(offer.change.step + self._lies.delay)
        return replace(offer, stops=tuple(sorted([own, *others[: len(offer.stops) - 1]])))

    def _signed_stop(self, step: int) -> tuple[int, Signature]:
        step = min(step, self.steps)
        return step, self._sign_anything(stop(self.party.network, step).statement)
