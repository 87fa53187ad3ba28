"""Runs an attack on vectors in another scope: in the basis of the rotated trimmed mean, or on a single layer."""

from torch import Tensor

from p2pnode.testbed.attacks.vector_attacks import AttackContext, VectorAttack, through_numpy


def in_basis(attack: VectorAttack, context: AttackContext) -> Tensor:
    """Shows the attack the rotated coordinates of all vectors, and rotates its result back."""
    return through_numpy(context.layers.restore, attack(context.rotated()))


def on_layer(layer: int, attack: VectorAttack, context: AttackContext) -> Tensor:
    """Shows the attack only one layer of all vectors, and sends the honest mean in the other layers."""
    false, sizes = context.honest.mean(dim=0), context.layers.sizes
    if sizes[layer]:  # The layer may be outside the step's slice.
        place = slice(sum(sizes[:layer]), sum(sizes[:layer]) + sizes[layer])
        false[place] = attack(context.part(place))
    return false
