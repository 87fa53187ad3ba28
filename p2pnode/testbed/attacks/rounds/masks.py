"""Attacks on secure aggregation: false masked updates, and false help with their sum."""

from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random

import numpy as np
import torch
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.config.recipe import Recipe
from p2pnode.masking import votes
from p2pnode.masking.origin import mask
from p2pnode.masking.payload import Payload as Masked
from p2pnode.masking.rounding import rounded
from p2pnode.masking.scheme import USUAL_ENTRY, VOTES
from p2pnode.masking.seeds import Random as RandomBytes
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.node.rounds.masked.updates import MaskedUpdates
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.effects import Certificate, Echo, Proposal
from p2pnode.protocols.header import Digest, PeerId, Signature, SignedHeader, Slot
from p2pnode.protocols.rounds.effects import (
    RoundEffect,
    RoundEvent,
    RoundReceived,
    SendRound,
    SendUpdate,
    UpdateChecked,
)
from p2pnode.protocols.rounds.messages import Body, Fetch, Listing, Pieces, RoundMessage, Seeds, WantSeeds
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.testbed.attacks.false_sizes import sizes_in_norm
from p2pnode.testbed.attacks.rounds.updates import FalseUpdates
from p2pnode.testbed.attacks.strategies import AttackStrategy
from p2pnode.testbed.attacks.vector_attacks import AttackContext, VectorAttack
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX

type Shown = Callable[[Masked], NDArray[np.int64]]
"""Gives the x of any payload. Only the simulator can, since it has all members' keys."""

_BEYOND = frozenset({"false-length", "out-of-range"})

_FALSE_FACTOR = -64
_WRAPPING = (2**32, 2**54, 1 - 2**55)
"""Entries whose squares vanish in 64 bits, and one that takes y out of its range."""

OWN = AttackStrategy(lambda context: context.honest[0], wants_own=True)
"""Keeps the node's own update, for the attacks that change only how it is masked."""


def up_to_the_bound(vector: torch.Tensor, masked: MaskedUpdates) -> torch.Tensor:
    """The bound replaces the peers' lengths. Their noise may make it far longer than any multiple tried blindly."""
    bound, length = float(masked.bound[0]), float(torch.from_numpy(masked.norm.multiply(vector.numpy().copy())).norm())
    return vector * (bound / length) if 0 < length < bound else vector


@dataclass(frozen=True)
class _Remembering(MaskingMember):
    """An origin cannot read its own payload, so the attacker keeps its last update."""

    last: list[Vector] = field(default_factory=list)

    def masked(self, step: int, update: Vector, bound: float, out: Payload | None = None) -> Payload:
        self.last[:] = [update.copy()]
        return super().masked(step, update, bound, out)


class FalseMaskedUpdates(FalseUpdates):
    """Attacks on vectors are blind unless the honest updates are `shown`. They then take the node's own for all.

    Their vectors are clipped like any other. Only the `attacks` on masks try to pass the bound.
    """

    def __init__(
        self,
        rounds: Rounds,
        work: MaskedWork,
        recipe: Recipe,
        strategies: Sequence[AttackStrategy | None],
        colluders: Collection[PeerId],
        generator: torch.Generator,
        attacks: Container[str],
        shown: Shown | None,
    ) -> None:
        super().__init__(rounds, work, recipe, strategies, colluders, generator)
        self._masked, self._attacks, self._shown = work.masked, attacks, shown
        self._member = work.masked.member = _Remembering(**vars(work.masked.member))
        self._honest = [member for member in rounds.party.committee.members if member not in colluders]

    def strategy(self, slot: Slot) -> AttackStrategy | None:
        if (strategy := super().strategy(slot)) is not None:
            compute = partial(self._up_to_the_bound, strategy.compute) if strategy.wants_peers else strategy.compute
            return replace(
                strategy, compute=compute, wants_own=strategy.wants_own or not self._shown, wants_peers=False
            )
        lies = slot.exchange == TRAINING and any(name in self._attacks for name in (*_BEYOND, "false-seeds"))
        return OWN if lies else None

    def opposite(self, slot: Slot, update: Payload) -> Payload:
        return self._encoded(slot, -self._own(), {}) if slot.exchange == TRAINING else super().opposite(slot, update)

    def without_steps(self, slot: Slot, update: Payload) -> Payload:
        if slot.exchange == TRAINING:
            update = update.copy()
            update[self._member.scheme.layout.trained] = 0
        return update

    @property
    def _body_bytes(self) -> int:
        return self._masked.nbytes

    def _up_to_the_bound(self, attack: VectorAttack, context: AttackContext) -> torch.Tensor:
        return up_to_the_bound(attack(context), self._masked)

    def _median_sizes(self, slot: Slot) -> torch.Tensor | None:
        return sizes_in_norm(self._masked.norm)

    def _own(self) -> Vector:
        if not self._member.last:
            return np.ones(self._member.scheme.length, np.float32)
        return self._masked.norm.divide(self._member.last[0].copy())

    def _decoded(self, slot: Slot, updates: dict[PeerId, Digest]) -> dict[PeerId, Vector]:
        if self._member.me in updates:
            return dict.fromkeys(self._honest, self._own())
        return {origin: self._read_shown(slot, origin, digest) for origin, digest in updates.items()}

    def _read_shown(self, slot: Slot, origin: PeerId, digest: Digest) -> Vector:
        """The update as it was before its clipping, but for the rounding."""
        scheme, payload = self._member.scheme, self._member.parse(slot.step, origin, self.read(slot, digest))
        assert self._shown is not None
        assert payload is not None
        x = self._shown(payload)
        return self._masked.norm.divide((x[scheme.update] * self._unit(x)).astype(np.float32))

    def _unit(self, x: NDArray[np.int64]) -> float:
        radius = self._member.scheme.radius
        scale = max(votes.length_of(int(x[:VOTES].argmax())), float(self._masked.bound[0]))
        return scale / (radius - radius // USUAL_ENTRY)

    def _encoded(self, slot: Slot, vector: Vector, updates: dict[PeerId, Digest]) -> Payload:
        scheme = self._member.scheme
        if len(vector) != scheme.length or not np.isfinite(vector).all():
            return np.full(scheme.nbytes + len(vector) - scheme.length, 255, np.uint8)
        return self._payload(slot, self._masked.norm.multiply(vector.clip(-MAGNITUDE_MAX, MAGNITUDE_MAX)), updates)

    def _payload(self, slot: Slot, vector: Vector, updates: dict[PeerId, Digest]) -> Payload:
        member = self._member
        x = rounded(member.scheme, vector, float(self._masked.bound[0]), member.random)
        return self._mask(slot, x, member.scheme.update, member.random)

    def _mask(self, slot: Slot, bounded: NDArray[np.int32], part: slice, random: RandomBytes) -> Payload:
        """The attacks on the bound change this part of x.

        A false proof passes at 2t honest members. False seeds go to as many as leave a certificate possible.
        """
        member, scheme, attacks, x = self._member, self._member.scheme, self._attacks, bounded.astype(np.int64)
        if "false-length" in attacks:
            x[part] *= _FALSE_FACTOR
        if "out-of-range" in attacks:
            x[part] += _WRAPPING[slot.step % len(_WRAPPING)]
        turn = slot.step % len(self._honest)
        honest = self._honest[turn:] + self._honest[:turn]
        spare = scheme.n - self._rounds.party.committee.masked_echo_quorum(scheme.t)
        return mask(
            scheme,
            member.place(slot.step, member.me),
            x,
            member.public_keys,
            random=random,
            convinces=[*honest, *sorted(self._colluders)][: 2 * scheme.t],
            false_seeds_for=honest[::-1][:spare] if "false-seeds" in attacks else (),
        )


class FalseOpening:
    """Filters the events and effects of one node. `hold` serves a prefix and bytes to any peer, under their digest.

    `piece_bytes` is the real length of a piece. The simulator's rounds see a nominal one.
    """

    def __init__(
        self,
        rounds: Rounds,
        attacks: Collection[str],
        colluders: Collection[PeerId],
        hold: Callable[[bytes, Payload], Digest],
        piece_bytes: int,
        random: Random,
    ) -> None:
        self._rounds, self._attacks, self._colluders = rounds, frozenset(attacks), colluders
        self._hold, self._piece_bytes, self._random = hold, piece_bytes, random
        self._honest = tuple(member for member in rounds.party.committee.members if member not in colluders)
        self._proposed: SignedHeader | None = None
        self._echoes: dict[PeerId, Signature] = {}
        self._out: list[RoundEffect] = []

    def take(self, event: RoundEvent) -> RoundEvent:
        match event:
            case UpdateChecked(origin=origin) if origin in self._colluders:
                return replace(event, sound=True)
            case RoundReceived(sender, RoundMessage(slot, Echo() as echo)) if self._attacks & _BEYOND:
                self._certify_early(sender, slot, echo)
            case RoundReceived(sender, RoundMessage(slot, Pieces(digests))) if "two-sums" in self._attacks:
                self._out += [_send(slot, Fetch(digest), (sender,)) for digest in digests if sender in self._honest]
        return event

    def tamper(self, effects: list[RoundEffect]) -> list[RoundEffect]:
        for effect in effects:
            match effect:
                case SendRound(RoundMessage(slot, body), to) if self._rounds.plan.masks(slot):
                    self._out.append(_send(slot, self._instead(slot, body), to or ()))
                case SendUpdate(to, slot, digest) if self._rounds.unmasking.find(to, slot, digest):
                    self._out += [] if self._attacks & {"false-piece", "withhold-piece"} else [effect]
                case _:
                    self._out.append(effect)
        out, self._out = self._out, []
        return out

    def _instead(self, slot: Slot, body: Body) -> Body:
        match body:
            case Proposal(signed) if signed != self._proposed:
                self._proposed, self._echoes = signed, {}
            case Listing() if self._attacks & {"two-sums", "steer-coin"}:
                self._ask_for_seeds(slot)
            case Seeds(origin, sealed) if "false-seeds" in self._attacks:
                return Seeds(origin, self._random.randbytes(len(sealed)))
            case Pieces(digests) if "false-piece" in self._attacks and slot == self._rounds.position:
                zeros = np.zeros(self._piece_bytes, np.uint8)  # the same for all colluders
                return Pieces((self._hold(b"", zeros),) * len(digests))
        return body

    def _certify_early(self, sender: PeerId, slot: Slot, echo: Echo) -> None:
        """Send a certificate with one signature too few: all that a false proof can get."""
        if self._proposed is None or self._proposed.header.slot != slot or sender in self._echoes:
            return
        self._echoes[sender] = echo.signature
        if len(self._echoes) + 2 == self._rounds.party.committee.masked_echo_quorum(self._rounds.plan.collusion):
            certificate = Certificate(self._proposed, tuple(sorted(self._echoes.items())))
            self._out.append(_send(slot, certificate, self._honest))

    def _ask_for_seeds(self, slot: Slot) -> None:
        """Before the decision, ask all for each honest update's seeds, at times under the node's own name."""
        current = self._rounds.round
        for origin, digest in current.checked.items() if current is not None else ():
            named = self._random.choice((origin, origin, self._rounds.party.me))
            self._out.append(_send(slot, WantSeeds(named, digest), self._honest))


def _send(slot: Slot, body: Body, to: Sequence[PeerId]) -> SendRound:
    return SendRound(RoundMessage(slot, body), tuple(to))
