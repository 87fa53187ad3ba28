"""The attack `sleeper`, which saves up its pulls where no honest site can see or undo them. It needs no data.

It keeps one hidden unit below zero, so that a ReLU gives none of the unit's weights a gradient. Round by round, it adds
the rest of its length to one outgoing weight of that unit. The model's answers do not change. In the last round it
wakes the unit, and the saved weight multiplies that one pull.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from p2pnode.testbed.attacks.aiming.aimed import are_equal, honest_move_and_radius
from p2pnode.testbed.attacks.aiming.hidden_layers import hidden_layers
from p2pnode.testbed.attacks.vector_attacks import AttackContext, model_of, unit

_FIRST_ROUND = 2
"""Until then, the attacker sends the honest mean, since a new model still uses all its units."""

_SAVING_REACH, _WAKING_REACH = 0.7, 4.0
"""These are multiples of the farthest honest vector's distance. A longer saving pull would count as sway."""

_SLEEPING_BIAS = -0.1

_STIFFNESS, _DAMPING = 0.7, 0.45
"""A round undoes these shares of the unit's distance from its sleeping weights, and of their last move."""


class _Unit(NamedTuple):
    """The places in the flat vector of a unit's incoming weights, followed by its bias, and of its outgoing ones."""

    incoming: Tensor
    outgoing: Tensor


class Sleeper:
    """Attacks the hidden linear layer that is the `depth`-th from the output, or the first if there are fewer.

    If it knows no such layer, it only saves, in the weight that the honest sites move least. If it `is_wide`, it
    saves in all of the unit's outgoing weights, so that a limit on single weights takes less. It wakes the unit in the
    last `waking_rounds`.
    """

    def __init__(self, depth: int, *, is_wide: bool = False, waking_rounds: int = 1) -> None:
        self._depth, self._is_wide, self._waking_rounds = depth, is_wide, waking_rounds
        self._unit: _Unit | None = None
        self._before: Tensor | None = None

    def __call__(self, context: AttackContext) -> Tensor:
        honest, mean = context.honest, context.honest.mean(dim=0)
        if context.slot.step < min(_FIRST_ROUND, (context.steps or 1) - 1):
            return mean
        if self._unit is None:
            self._unit = _quietest_unit(context.move_to(honest).abs().amax(dim=0), context.shapes, self._depth)
        move, radius = honest_move_and_radius(context)
        if are_equal(honest):  # Masks hide the others, and the attacker's own update is of no use to it.
            radius, mean = radius / _SAVING_REACH, mean - move
        pull, (incoming, outgoing) = torch.zeros_like(mean), self._unit
        if (model := model_of(context)) is not None and len(incoming):
            if context.steps and context.slot.step + self._waking_rounds >= context.steps:
                return mean + _WAKING_REACH * float(radius) * unit(pull.index_fill(0, incoming, 1))
            lacking = self._way_to_sleep(model[incoming]) - context.move_to(mean)[incoming]
            pull[incoming] = lacking * context.n / context.byzantine
        length = _SAVING_REACH * float(radius)
        saving = outgoing if self._is_wide else outgoing[-1:]
        pull[saving] = ((length**2 - pull @ pull).clamp(min=0) / len(saving)).sqrt()
        return mean + length * unit(pull)

    def _way_to_sleep(self, weights: Tensor) -> Tensor:
        """Returns how this round should move the unit's incoming weights and its bias."""
        moved, self._before = weights - (weights if self._before is None else self._before), weights
        asleep = torch.zeros_like(weights)
        asleep[-1] = _SLEEPING_BIAS
        return _STIFFNESS * (asleep - weights) - _DAMPING * moved


def _quietest_unit(moves: Tensor, shapes: Sequence[Sequence[int]], depth: int) -> _Unit:
    """`moves` has a size for each weight."""
    if not (layers := hidden_layers(shapes)):
        return _Unit(moves.new_empty(0, dtype=torch.long), moves.argmin()[None])
    units, rows, biases, outputs = layers[-min(depth, len(layers))]
    width, chosen = (rows.stop - rows.start) // units, int(moves[rows].view(units, -1).sum(dim=1).argmin())
    incoming = [*range(rows.start + chosen * width, rows.start + (chosen + 1) * width), biases.start + chosen]
    outgoing = torch.arange(outputs.start + chosen, outputs.stop, units, device=moves.device)
    return _Unit(torch.tensor(incoming, device=moves.device), outgoing)
