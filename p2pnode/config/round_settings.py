"""Holds the settings of `consensus` that the trusted core reads. `p2pnode.config.consensus` checks them."""

from dataclasses import dataclass

REVISION = 7
"""The newest revision of the arithmetic that all members compute in a round or a step.

A new genesis states the newest revision that concerns it, and a genesis that states none has revision 1. A network
keeps its revision, so its results do not change with a new release.

- Since revision 2, f members cannot stop a round by abstaining (`p2pnode.updates.rule.counted`). Nor can they shrink
  the scale of a column or a running variance, or take a constant buffer out of the model certificate.
- Since revision 3, the outer step is plain averaging where momentum would do harm (`p2pnode.updates.outer_step`).
- Since revision 4, f+1 honest claims that agree decide which round was the best (`p2pnode.node.rounds.scores.claims`).
- Since revision 5, momentum makes no outer step longer than a usual update.
- Since revision 6, Newton's method leaves a liar less room (`p2pnode.node.rounds.newton`).
- Since revision 7, the spikes of a masked mean are cut (`p2pnode.masking.spikes`). Outside `consensus`, a rule that
  rotates keeps the weights on which all models agree (`p2pnode.training.parameters.unanimous`).
"""

NEWTON_REVISION = 6
"""The newest revision that concerns a network with Newton's method."""

DESCENT_REVISION = 5
"""The newest revision that concerns a network which neither uses that method, nor cuts spikes, nor rotates."""


@dataclass(frozen=True, slots=True)
class Consensus:
    """The settings of the recipe `consensus` that say how a round's updates are sent, and how they move the common
    model.

    Args:
        codec: the name of the updates' encoding, one of `p2pnode.config.consensus.CODECS`.
        outer_lr: the learning rate of the outer step, the Nesterov step along a round's aggregated update.
        outer_momentum: the momentum factor of the outer step. With 0, and a rate of 1, the aggregate is just added.
        revision: the revision of the rounds' arithmetic; see `REVISION`.
        overlap: whether a site goes on training while its round is exchanged; see `p2pnode.training.overlap`.
        collusion: the number t of colluding members from which secure aggregation hides an update, or 0 without secure
            aggregation. Masked updates do not use the codec.
        shared_noise: whether the masked updates are gradients, each with a share of the noise for differential privacy.
    """

    codec: str = "int4"
    outer_lr: float = 0.7
    outer_momentum: float = 0.95
    revision: int = REVISION
    overlap: bool = False
    collusion: int = 0
    shared_noise: bool = False
