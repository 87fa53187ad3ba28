"""Holds the settings of `consensus` that the trusted core reads. `p2pnode.config.consensus` checks them."""

from dataclasses import dataclass

REVISION = 5
"""Of what all members compute in rounds. A new genesis states it, and one that does not has revision 1.

Since revision 2, f members can neither stop a round by abstaining (`p2pnode.updates.rule.counted`), nor shrink the
scale of a column or a running variance, nor take a constant buffer out of the certificate. Since revision 3,
the outer step is plain averaging where momentum would do harm (`p2pnode.updates.outer_step`). Since revision 4, f+1
honest claims that agree decide on the best round (`p2pnode.node.rounds.scores.claims`). Since revision 5, momentum
makes no outer step longer than a usual update.
"""


@dataclass(frozen=True, slots=True)
class Consensus:
    """How the updates of a round become the next model.

    Args:
        codec: one of `p2pnode.config.consensus.CODECS`.
        outer_lr, outer_momentum: of the Nesterov step along the aggregate. With 1 and 0 the aggregate is just added.
        revision: see `REVISION`.
        overlap: see `p2pnode.training.overlap`.
        collusion: t of secure aggregation, which replaces the codec; 0 without it.
        shared_noise: whether the masked updates are gradients, each with a share of the noise of privacy.
    """

    codec: str = "int4"
    outer_lr: float = 0.7
    outer_momentum: float = 0.95
    revision: int = REVISION
    overlap: bool = False
    collusion: int = 0
    shared_noise: bool = False
