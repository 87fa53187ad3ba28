"""The types of the sites' scores of the common model, as the status, the history and the result have them."""

from typing import NotRequired, TypedDict


class ScoreJson(TypedDict):
    """The quality of a model on the data of one site, or of all."""

    loss: float | None
    """The mean loss; null if it is not finite."""
    samples: int | None
    """The number of scored samples; null if the site does not state it."""
    metrics: dict[str, float | None]
    """Further measures by name, such as `accuracy`."""
    held_out: bool
    """False if the samples are training data."""


class ValidationScoreJson(ScoreJson):
    """A site's score of a model that it did not train."""

    data: str | None
    """[The rows that the site scored](sets.md#a-site-that-did-not-train-the-model), such as `all` or `test`."""


class RoundScoresJson(TypedDict):
    """The scores of the common model after one round."""

    round: int
    """The number of rounds that trained the model."""
    own: ScoreJson | None
    """This site's score, whether it is shared or not."""
    sites: dict[str, ScoreJson]
    """The score that each site claims, by its name."""
    all: ScoreJson | None
    """The [mean](results.md#scores) of these claims."""


class BestRoundJson(TypedDict):
    """The round that `--keep-best` has chosen, or to which the network has rolled back."""

    round: int
    """The number of rounds that trained the best model."""
    note: str
    """A reminder that the scores which chose this round flatter it, or the reason for the rollback."""


class LeftOutScoresJson(TypedDict):
    """How the site that a run leaves out scores the exported model."""

    member: str
    """The name of that site."""
    claim: ValidationScoreJson | None
    """Its score as the peers received it."""
    own: ValidationScoreJson | None
    """Its score as it measured it; null at every other site."""


class ScoresJson(TypedDict):
    """The sites' scores of the common model."""

    every: int
    """The number of rounds between two scores."""
    shared: bool
    """Whether the network shares scores."""
    rounds: list[RoundScoresJson]
    """About 256 scored rounds at most, evenly over the run and with its best ones; a status has only the latest. The
    built-in trainer scores `evaluate_samples` samples."""
    final: RoundScoresJson | None
    """The scores of the exported model, on all held-out data, with pooled BatchNorm statistics. They have no claim of a
    site that the run leaves out."""
    best: BestRoundJson | None
    """[The best round](../specification/updates.md#the-best-round); null without `--keep-best` or a rollback."""
    stopped_after: int | None
    """The round whose score stopped the training."""
    left_out: NotRequired[LeftOutScoresJson]
    """The score of the site that this run leaves out."""
