"""Holds the settings of `consensus` that the trusted core reads. `p2pnode.config.consensus` checks them."""

from dataclasses import dataclass
from typing import NamedTuple

REVISION = 9
"""The newest revision of the arithmetic that all members compute in a round or a step.

A new genesis states the newest revision that concerns it, and a genesis that states none has revision 1. A network
keeps its revision, so its results do not change with a new release.
"""

MASKED_REVISION = 8
"""The newest revision that concerns a network with a masked mean, unless it follows its best round."""

ROTATED_REVISION = 7
"""The newest revision that concerns a network whose rule rotates."""

NEWTON_REVISION = 6
"""The newest revision that concerns a network with Newton's method."""

DESCENT_REVISION = 5
"""The newest revision that concerns a network without that method, a masked mean, a rotation and a best round."""


class Features(NamedTuple):
    """What the members of a network compute. All other code asks for these, and compares no revisions.

    Args:
        tolerates_abstention: abstaining members stop no round, and take no constant buffer out of the certificate.
        guards_scales: f members cannot shrink the scale of a column, or a running variance.
        averages_jumps: the outer step is plain averaging where momentum would do harm.
        accepts_few_claims: f+1 honest claims that agree decide which round was the best.
        limits_outer_step: momentum makes no outer step longer than a usual update.
        guards_newton: Newton's method limits what a liar can do to a single term.
        cuts_spikes: the spikes of a masked mean are cut.
        keeps_unanimous: a rule that rotates keeps the weights on which all models agree.
        caps_masked_growth: the length of masked updates cannot grow with the weights.
        ignores_lone_failures: a loss that is not finite counts against a model only if other sites confirm it.
    """

    tolerates_abstention: bool
    guards_scales: bool
    averages_jumps: bool
    accepts_few_claims: bool
    limits_outer_step: bool
    guards_newton: bool
    cuts_spikes: bool
    keeps_unanimous: bool
    caps_masked_growth: bool
    ignores_lone_failures: bool


def features_of(revision: int) -> Features:
    return Features(
        tolerates_abstention=revision >= 2,
        guards_scales=revision >= 2,
        averages_jumps=revision >= 3,
        accepts_few_claims=revision >= 4,
        limits_outer_step=revision >= 5,
        guards_newton=revision >= 6,
        cuts_spikes=revision >= 7,
        keeps_unanimous=revision >= 7,
        caps_masked_growth=revision >= 8,
        ignores_lone_failures=revision >= 9,
    )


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
