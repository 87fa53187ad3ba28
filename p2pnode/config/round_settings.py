"""Holds the settings of `consensus` that the trusted core reads. `p2pnode.config.consensus` checks them."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Consensus:
    """The settings of the recipe `consensus` that say how a round's updates are sent, and how they move the common
    model.

    Args:
        codec: the name of the updates' encoding, one of `p2pnode.config.consensus.CODECS`.
        outer_lr: the learning rate of the outer step, the Nesterov step along a round's aggregated update.
        outer_momentum: the momentum factor of the outer step. With 0, and a rate of 1, the aggregate is just added.
        collusion: the number t of colluding members from which secure aggregation hides an update, or 0 without secure
            aggregation. Masked updates do not use the codec.
        shared_noise: whether the masked updates are gradients, each with a share of the noise for differential privacy.
    """

    codec: str = "int4"
    outer_lr: float = 0.7
    outer_momentum: float = 0.95
    collusion: int = 0
    shared_noise: bool = False
