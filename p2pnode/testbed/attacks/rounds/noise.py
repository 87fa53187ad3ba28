"""False updates in a network with shared noise. Their gradient and their noise may each fill its whole bound."""

from dataclasses import replace
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.masking.rounding import with_noise
from p2pnode.masking.scheme import KEY_BYTES, NoisyScheme
from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.testbed.attacks.rounds.coin import foreseen_turn, turned_back
from p2pnode.testbed.attacks.rounds.masks import OWN, FalseMaskedUpdates
from p2pnode.testbed.attacks.strategies import AttackStrategy

_KINDS = ("no-noise", "aimed-noise", "noise-spike")


class FalseNoisyUpdates(FalseMaskedUpdates):
    """A node that attacks data or vectors stretches its gradient to the bound, and by default aims its noise alike.

    Any other node keeps its honest gradient. Its false noise then opposes that.
    """

    def strategy(self, slot: Slot) -> AttackStrategy | None:
        strategy = super().strategy(slot) or (OWN if slot.exchange == TRAINING and self._kinds else None)
        if strategy is None:
            return None
        return replace(strategy, wants_peers=strategy.wants_own and "foresee-coin" in self._attacks)

    @cached_property
    def _kinds(self) -> list[str]:
        """Of false noise, which take turns by step. Without any, the noise is honest."""
        named = [name for name in _KINDS if name in self._attacks]
        return named or (["aimed-noise"] if self._strategies or "foresee-coin" in self._attacks else [])

    @property
    def _scheme(self) -> NoisyScheme:
        assert isinstance(self._member.scheme, NoisyScheme)
        return self._member.scheme

    def _unit(self, x: NDArray[np.int64]) -> float:
        return 1 / self._scheme.shares.sample

    def _payload(self, slot: Slot, vector: Vector, updates: dict[PeerId, Digest]) -> Payload:
        member, scheme = self._member, self._scheme
        part, key = (scheme.update, scheme.noise)[slot.step % 2], member.random(KEY_BYTES)

        def masked(x: NDArray[np.int32]) -> Payload:
            return self._mask(slot, x, part, lambda _: key)  # a draft has the seeds of the final payload

        if not self._kinds:
            return masked(member.integers(vector, scheme.terms.reach))
        gradient = _stretched(vector, scheme.terms.reach).astype(np.float32) if self._strategies else vector
        noise = self._noise(slot, vector if self._strategies else -vector)
        payload = masked(with_noise(scheme, gradient, noise))
        if "foresee-coin" not in self._attacks:
            return payload
        known = {origin: (digest, self.read(slot, digest)) for origin, digest in updates.items()}
        turn = foreseen_turn(member, slot.step, known, payload)
        return masked(with_noise(scheme, gradient, turned_back(noise, turn)))

    def _noise(self, slot: Slot, aim: Vector) -> NDArray[np.int32]:
        kind, (_, radius) = self._kinds[slot.step % len(self._kinds)], self._scheme.shares.radii
        if kind == "aimed-noise":
            return _stretched(aim, radius).astype(np.int32)  # rounds towards zero
        noise = np.zeros(len(aim), np.int32)
        if kind == "noise-spike":
            entry = abs(aim).argmax()
            noise[entry] = -radius if aim[entry] < 0 else radius
        return noise


def _stretched(vector: Vector, length: float) -> NDArray[np.float64]:
    """Zero stays zero."""
    exact = vector.astype(np.float64)
    return exact * (length / (float(np.linalg.norm(exact)) or 1.0))
