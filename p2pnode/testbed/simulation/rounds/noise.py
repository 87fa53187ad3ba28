"""Checks the guarantees of shared noise, beside those of its masks.

The bounds, the coin and the turns are written from `docs/specification/shared-noise.md`, without the nodes' code.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from random import Random

import numpy as np
from blake3 import blake3

from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import NoisyScheme, Scheme
from p2pnode.masking.seeds import Stream
from p2pnode.network.codec import decode_kept
from p2pnode.node.rounds.masked.record import toss_in
from p2pnode.node.rounds.masked.updates import Opened
from p2pnode.node.rounds.payloads import SUMMED, VOTES
from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.messages import CoinShares, Pieces, RoundMessage
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.invariants import RoundChecker
from p2pnode.testbed.simulation.rounds.masks import Integers, MaskChecker, Unmasked

_LOG_CHANCE = -25
"""Of a false alarm, in each test of the size of honest noise."""


class NoiseChecker(MaskChecker):
    """A `MaskChecker` for which a sum, and each piece of it, has the gradients and the turned noise."""

    scheme: NoisyScheme

    def __init__(self, scheme: Scheme, network: bytes, rounds: RoundChecker, random: Random) -> None:
        super().__init__(scheme, network, rounds, random)
        self._tosses: dict[Slot, tuple[list[bytes], bytes]] = {}
        self._drawn: dict[bytes, float] = {}
        """The hash of each honest share of noise, and its mean square in s²."""
        self._informed: dict[PeerId, dict[Slot, set[PeerId]]] = defaultdict(lambda: defaultdict(set))
        """The peers to which each member has sent its shares since it started."""

    def restarted(self, me: PeerId) -> None:
        self._informed.pop(me, None)

    def said(self, me: PeerId, message: RoundMessage, to: tuple[PeerId, ...]) -> None:
        slot, log = message.slot, self._rounds.logs[me]
        match message.body:
            case CoinShares(shares):
                kept = (decode_kept(data.tobytes()) for data in log.flushed(slot, VOTES))
                if not any(isinstance(votes, Votes) and votes.decision is not None for votes in kept):
                    raise Violation("late coin", f"{me} sends its shares before the decision of {slot} is on its disk")
                true = zip(self._sets, self._toss(me, slot)[0], strict=True)
                if list(shares) != [share for members, share in true if me not in members]:
                    raise Violation("one coin", f"{me} sends other shares than those of the decided updates in {slot}")
                self._informed[me][slot].update(to)
            case Pieces():
                if {toss_in(record).coin for record in log.flushed(slot, SUMMED)} != {self._toss(me, slot)[1]}:
                    raise Violation("one coin", f"{me} has not stored the coin of the decided updates in {slot}")
                if left_out := sorted(set(to) - self._informed[me][slot]):
                    raise Violation("no veto", f"{me} names its pieces to {left_out} without its shares in {slot}")
        super().said(me, message, to)

    def opened(self, me: PeerId, slot: Slot, opened: Opened | None) -> None:
        """Check also that the sum has the n−2f honest shares of noise for which their size was chosen."""
        super().opened(me, slot, opened)
        honest = [origin for origin in self._sum(me, slot).origins if origin in self._rounds.logs]
        needed = self.scheme.n - 2 * self.scheme.f
        if len(honest) < needed:
            raise Violation("enough noise", f"{me} opens a sum with {len(honest)} of {needed} honest shares in {slot}")

    @cached_property
    def _sizes(self) -> tuple[float, int, int]:
        """s, B_g and B_z. Only the unit is taken from the scheme."""
        scheme, sample = self.scheme, self.scheme.shares.sample
        r = math.ceil(math.sqrt(scheme.length))
        s = scheme.terms.multiplier * (sample + r) / math.sqrt(scheme.n - 2 * scheme.f - scheme.t)
        return s, math.floor(scheme.terms.reach * sample) + 2, math.ceil(s * (r + 10)) + r

    def _toss(self, me: PeerId, slot: Slot) -> tuple[list[bytes], bytes]:
        """The share of each set, and the coin."""
        if slot not in self._tosses:
            decided = self._decided(me, slot)
            origins = [(self._all_seeds(payload), bytes(payload.place)) for payload in decided.values()]
            shares = [
                _hash("coin share", (seeds[index] + place + bytes([index]) for seeds, place in origins))
                for index in range(len(self._sets))
            ]
            digests = [digest for _, digest in sorted(self._rounds.choices[slot].updates)]
            self._tosses[slot] = shares, _hash("coin", shares + digests)
        return self._tosses[slot]

    def _summed(self, decided: Mapping[PeerId, Payload]) -> Mapping[PeerId, Payload]:
        return decided

    def _is_bounded(self, x: Integers) -> bool:
        parts = zip(np.split(x, 2), self._sizes[1:], strict=True)
        return all(_is_within(part, radius) for part, radius in parts)

    def _terms(self, me: PeerId, slot: Slot, payload: Payload, unmasked: Unmasked) -> Integers:
        d, material = self.scheme.length, (self._toss(me, slot)[1], bytes(payload.place))
        stream = Stream(_hash("signs", material)).read(d)
        k = np.arange(d)
        negated = stream[k // 8] >> k % 8 & 1
        rotation = int.from_bytes(_hash("rotation", material)[:16], "little") % d
        first, second = np.split(np.stack([unmasked.x, *unmasked.masks]), 2, axis=1)
        terms = first[:, :d].copy()
        terms[:, (k + rotation) % d] += np.where(negated, -second[:, :d], second[:, :d])
        return terms

    def _check_proposed(self, me: PeerId, payload: Payload) -> None:
        super()._check_proposed(me, payload)
        d, s = self.scheme.length, self._sizes[0]
        z = np.split(self.shown(payload), 2)[1][:d]
        name, mean_square = blake3(z.tobytes()).digest(), float(np.square(z / s).mean())
        if name in self._drawn:
            raise Violation("fresh noise", f"{me} adds a share of noise that an earlier payload had")
        self._drawn[name] = mean_square
        for shares in ([mean_square], list(self._drawn.values())):
            if not _is_plausible(shares, d):
                size = math.sqrt(sum(shares) / len(shares))
                raise Violation("fresh noise", f"with that of {me}, {len(shares)} shares have {size:.2f} of their size")


def _hash(purpose: str, parts: Iterable[bytes]) -> bytes:
    return blake3(b"".join(parts), derive_key_context=f"p2pnode/masking/v1/{purpose}").digest()


def _is_within(part: Integers, radius: int) -> bool:
    roughly = np.linalg.norm(part.astype(np.float64)) <= 2 * radius  # so the squares have 64 bits
    return bool(roughly and part @ part <= radius**2)


def _is_plausible(mean_squares: Sequence[float], length: int) -> bool:
    """Whether vectors of standard normal numbers may have these mean squares, by Chernoff's bound."""
    ratio = sum(mean_squares) / len(mean_squares)
    return ratio > 0 and len(mean_squares) * length / 2 * (math.log(ratio) + 1 - ratio) > _LOG_CHANCE
