"""Attacks on the coin of shared noise: a forecast of it, and false help with its toss."""

from collections.abc import Mapping, Sequence
from math import comb
from random import Random

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import digest_of
from p2pnode.masking import coin
from p2pnode.masking.scheme import NoisyScheme
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import RoundEffect, SendRound
from p2pnode.protocols.rounds.messages import CoinShares, Listing, RoundMessage
from p2pnode.protocols.rounds.sequence import Rounds

_UNKNOWN = bytes(DIGEST_BYTES)

_LIES = ("false", "conflicting", "early", "withheld")


def foreseen_turn(
    member: MaskingMember, step: int, known: Mapping[PeerId, tuple[Digest, Payload]], draft: Payload
) -> coin.Turn:
    """The member's turn, if the round decides these updates and its draft. Zeros stand in for the shares it lacks."""
    scheme, me = member.scheme, member.me
    assert isinstance(scheme, NoisyScheme)
    updates = dict(sorted({**known, me: (digest_of(draft), draft)}.items()))
    parsed = {int(origin): member.parse(step, origin, data) for origin, (_, data) in updates.items()}
    payloads = {origin: payload for origin, payload in parsed.items() if payload is not None}
    seeds = {origin: payload.own_seeds(me, member.secret) for origin, payload in payloads.items()}
    shares = [
        coin.share(payloads, seeds, index) if all(index in held for held in seeds.values()) else _UNKNOWN
        for index in range(len(scheme.sets))
    ]
    return coin.Turn(scheme, coin.toss(shares, [digest for digest, _ in updates.values()]), member.place(step, me))


def turned_back(noise: NDArray[np.int32], turn: coin.Turn) -> NDArray[np.int32]:
    """The vector that this turn takes to `noise`."""
    return np.roll(noise, -turn.rotation) * turn.signs.astype(np.int32)


def steered(effects: Sequence[RoundEffect], rounds: Rounds, random: Random) -> list[RoundEffect]:
    """The effects of a node with `steer-coin`. Its lies take turns by step, and all colluders tell the same one."""
    out: list[RoundEffect] = []
    for effect in effects:
        if not isinstance(effect, SendRound) or not rounds.plan.masks(slot := effect.message.slot):
            out.append(effect)
            continue
        lie, to = _LIES[(slot.step + rounds.party.network[0]) % len(_LIES)], effect.to or ()
        match effect.message.body, lie:
            case Listing(), "early":  # its true shares follow the decision
                out += [_shares(rounds, slot, _UNKNOWN, to), effect]
            case CoinShares(), "false":
                out.append(_shares(rounds, slot, _UNKNOWN, to))
            case CoinShares(), "conflicting":
                out += [_shares(rounds, slot, random.randbytes(DIGEST_BYTES), (peer,)) for peer in to]
            case CoinShares(), "withheld":
                pass
            case _:
                out.append(effect)
    return out


def _shares(rounds: Rounds, slot: Slot, share: Digest, to: tuple[PeerId, ...]) -> SendRound:
    count = comb(rounds.party.committee.n - 1, rounds.plan.collusion)
    return SendRound(RoundMessage(slot, CoinShares((share,) * count)), to)
