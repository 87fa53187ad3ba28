"""Computes the attack `aimed`, which mixes the directions that an attacker can know. `Aim` describes them."""

import torch
from torch import Generator, Tensor

from p2pnode.testbed.attacks.aiming.aims import DIRECTIONS, Aim
from p2pnode.testbed.attacks.vector_attacks import AttackContext, spread, unit

_DECAY = 0.9

_BURST = 2
"""The rounds of attack between two pauses."""


class Aimed:
    """Attacks one exchange of a recipe. It remembers the honest moves of the earlier rounds.

    An attacker that sees no honest differences, as under masks, takes the sizes of its own move for them.
    """

    def __init__(self, aim: Aim) -> None:
        self._aim = aim
        self._past: dict[str, Tensor] = {}

    def __call__(self, context: AttackContext) -> Tensor:
        aim, honest, step = self._aim, context.honest, context.slot.step
        mean = honest.mean(dim=0)
        move = context.move_to(mean)
        forward, sideways = unit(move), torch.zeros_like(mean)
        for name in DIRECTIONS[1:]:
            if (weight := getattr(aim, name)) and (way := self._direction(name, context, move)) is not None:
                sideways.add_(unit(way - forward * (way @ forward)), alpha=weight)
        self._remember(move)
        if step % (_BURST + aim.pause) >= _BURST:
            return mean
        sign = -1 if aim.period and step // aim.period % 2 else 1
        radius = move.norm() if _are_equal(honest) else (honest - mean).norm(dim=1).max()
        false: Tensor = mean + aim.reach * radius * unit(aim.mean * forward + sign * sideways)
        return false

    def _direction(self, name: str, context: AttackContext, move: Tensor) -> Tensor | None:
        """Returns a direction of any length, or None if the attacker does not know it yet."""
        honest = context.honest
        match name:
            case "spread":
                return move.abs() if _are_equal(honest) else spread(honest)[1]
            case "site":
                pulls = honest - honest.mean(dim=0)
                return None if _are_equal(honest) else pulls[pulls.norm(dim=1).argmax()]
            case "large":
                return move * (move.abs() > move.abs().kthvalue(max(1, 9 * len(move) // 10)).values)
            case "side":
                return _random_like(move, seed=0)
            case "noise":
                return _random_like(move, seed=1 + context.slot.step * context.n + context.rank)
        return self._past.get(name)

    def _remember(self, move: Tensor) -> None:
        past = self._past
        if "last" in past and self._aim.earlier:
            past["earlier"] = past["last"]
        if self._aim.momentum:
            past["momentum"] = move + _DECAY * past.get("momentum", 0)
        past["last"] = move.clone()


def _are_equal(rows: Tensor) -> bool:
    return all(torch.equal(rows[0], row) for row in rows[1:])


def _random_like(vector: Tensor, seed: int) -> Tensor:
    return torch.randn(len(vector), generator=Generator().manual_seed(seed), device="cpu").to(vector)
