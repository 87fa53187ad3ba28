"""Measures the live model on a site's held-out data."""

import math
from collections.abc import Callable
from typing import Protocol

from p2pnode.errors import Interrupted
from p2pnode.node.rounds.scores.claims import Claim, Score
from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.learner import Learner
from p2pnode.training.trainer import Trainer


class Examiner(Protocol):
    """Of the built-in trainer or of a loop. The worker's thread makes the calls, between the learner's.

    Its data and its code stay the same while it lives. Those of the next one may differ.
    """

    measures: bool
    """Whether it can `score` a model on request."""

    has_begun: bool
    """Whether the node's record is of this examiner's scores. The scoreboard sets it."""

    def score(self, step: int, *, whole: bool = False, common: bool = True) -> Score | None:
        """Of the live model, after so many rounds; None if the site cannot tell.

        Args:
            whole: on all held-out data. Else always on the same part of them.
            common: False if the model is not the network's present one.
        """

    def initial_score(self) -> Score | None:
        """Returns the score of the run's initial weights, if it has kept them. The live model stays as it is."""

    def local_score(self, step: int) -> Score | None:
        """After `Learner.add_update`: of the model that the site has trained in this round."""

    def handed_in(self, step: int) -> Score | None:
        """What the script has measured by itself of the common model after so many rounds."""


class TrainerExaminer:
    """Scores on the test data of a task, or on `limit` of them.

    Attributes:
        whole: the last evaluation on all of them.
        latest: the last evaluation on any of them.
    """

    def __init__(self, trainer: Learner, limit: int, stopped: Callable[[], bool]) -> None:
        self._trainer, self._limit, self._stopped = trainer, limit, stopped
        self.whole: Evaluation | None = None
        self.latest: Evaluation | None = None
        self.measures, self.has_begun = isinstance(trainer, Trainer), False

    def score(self, step: int, *, whole: bool = False, common: bool = True) -> Score | None:
        if not isinstance(self._trainer, Trainer) or self._trainer.task.has_empty_test:
            return None
        limit = None if whole else self._limit
        seen, task = self._trainer.evaluate(limit, self._stopped), self._trainer.task
        if self._stopped():  # it covers only part of the data
            raise Interrupted("the node stops")
        self.latest = seen
        if whole:
            self.whole = seen
        scores = None
        if isinstance(task, SiteTask) and math.isfinite(seen.loss):
            scores = task.table_scores(self._trainer.module, limit)
        metrics = dict(seen.metrics) if scores is None else _means(scores)
        held_out = task.test is not task.train
        return Score(seen.loss, seen.samples, metrics, held_out, seen.like_constant, seen.constant_loss)

    def validate(self) -> Claim | None:
        """Returns the score of the live model on this site's rows, in the run that leaves this site out."""
        from p2pnode.node.rounds.scores.validation import validate

        return validate(self._trainer, self._stopped) if isinstance(self._trainer, Trainer) else None

    def initial_score(self) -> None:
        """A task scores its initial model before the first step."""

    def local_score(self, step: int) -> None:
        """The trainer is back at θ. `compare` trains a model at the site alone."""

    def handed_in(self, step: int) -> None:
        """A task has no script."""


def _means(scores: Scores) -> dict[str, float]:
    """The measures of a table that can be averaged over sites. AUC and R² of all rows do not follow from the sites'.

    The C-index compares rows within a site. A site whose test rows have no event has none.
    """
    means = {name: estimate.value for name, estimate in scores.estimates.items() if name == "Brier score"}
    means = {scores.measure: float(scores.values.mean()), **means}
    return {name: value for name, value in means.items() if not math.isnan(value)}
