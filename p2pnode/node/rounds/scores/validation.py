"""Scores the exported model at the site that its run has left out, on as many of the site's rows as is right.

No row of that site has trained the model, so its training rows are as good a test as its test rows. The exceptions are
in `_unseen`. A score names its data, and the report repeats that name. Only the site that is left out loads this.
"""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from p2pnode.errors import Interrupted
from p2pnode.node.rounds.scores.claims import Claim, Data, Score, error_name
from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.sitedata.evaluation.measures import Estimate
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.training.trainer import Trainer

if TYPE_CHECKING:
    from p2pnode.sitedata.tables.task import TableTask


def validate(trainer: Trainer, stopped: Callable[[], bool]) -> Claim:
    """Returns the score of the trainer's model. A measure has its standard error beside it, if that is known.

    Raises:
        Interrupted: if the node stops meanwhile.
    """
    task = trainer.task
    table = cast("TableTask", task) if isinstance(task, SiteTask) and task.is_table else None
    data = _unseen(trainer, table)
    has_tests = task.test is not task.train and not (table and table.tests_repeat)
    train, test = data in ("all", "part"), data != "part" and (data != "all" or has_tests)
    trainer.calibrate()
    seen = trainer.measure(None, stopped, train=train, test=test)
    if stopped():
        raise Interrupted("the node stops")
    metrics = dict(seen.metrics)
    if table is not None:
        is_finite = math.isfinite(seen.loss)
        metrics = (
            _of_table(table.row_scores(trainer.module, train=train, test=test), table.classes) if is_finite else {}
        )
    elif task.metric is None and (share := metrics.get("accuracy")) is not None:
        # A sample may have many labels. Their mean varies at most as much as a single label does.
        metrics[error_name("accuracy")] = math.sqrt(share * (1 - share) / seen.samples)
    return Claim(Score(seen.loss, seen.samples, metrics, held_out=train or has_tests), data=data)


def _unseen(trainer: Trainer, table: TableTask | None) -> Data:
    """Returns the most of a site's data on which the model without that site can be judged."""
    task = trainer.task
    if trainer.personal is not None:  # The site has trained these layers on its training rows.
        return "personal"
    if table is not None:  # The model with which a network continues has seen the training rows.
        return "test" if table.continues else "all"
    if task.test is task.train:
        return "part" if task.shared else "all"
    # A data set may augment its training samples. The test data of `regression` are no samples, but the solution.
    if task.train.draws or task.name == "regression":
        return "common" if task.shared else "test"
    return "part" if task.shared else "all"


def _of_table(scores: Scores, classes: tuple[str, ...]) -> dict[str, float]:
    """Returns the study's measure with its standard error, the Brier score and the calibration, as far as they exist.

    Rows of one class have no AUC, and rows without an event have no C-index.
    """
    estimates = scores.estimates
    name, main = ("AUC", estimates.get("AUC")) if len(classes) == 2 else (scores.measure, Estimate.mean(scores.values))
    found: dict[str, float | None] = {}
    if main is not None:
        found |= {name: main.value, error_name(name): main.standard_error(scores.patients)}
    if "Brier score" in estimates:
        found["Brier score"] = estimates["Brier score"].value
    if (calibration := scores.calibration(classes)) is not None:
        mean = calibration.overall
        found |= {"predicted": mean.predicted, "observed": mean.observed, "calibration slope": calibration.slope}
    return {key: value for key, value in found.items() if value is not None and not math.isnan(value)}
