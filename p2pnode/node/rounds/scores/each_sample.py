"""Scores the exported model of a set's run on each of the site's test samples. Only the runs of a set load this."""

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor, nn
from torch.nn import functional

from p2pnode.extensions.user_code import describe_error, user_code_errors
from p2pnode.monitoring.log import Log
from p2pnode.sitedata.evaluation.baseline import score, unless_stopped
from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.sitedata.evaluation.preference import BRIER, Tested, brier_scores
from p2pnode.sitedata.evaluation.sample_scores import SampleScores, save_scores
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.training.datasets.batches import Batch, call, moved
from p2pnode.training.evaluation.scoring import BatchLoss, read_predictions
from p2pnode.training.learner import Learner
from p2pnode.training.parameters.methods import set_mode
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import Trainer

if TYPE_CHECKING:
    from p2pnode.sitedata.tables.task import TableTask


def keep_sample_scores(trainer: Learner, log: Log, stopped: Callable[[], bool]) -> None:
    """Stores the scores of the trainer's model in the home. A script, and a site without test data, have none.

    The run has finished, so a failure or a stop is only logged. The mean scores then have to do.
    """
    if not isinstance(trainer, Trainer) or not isinstance(task := trainer.task, SiteTask):
        return
    table, module = cast("TableTask", task) if task.is_table else None, trainer.module
    if not task.has_held_out:
        return
    try:
        with user_code_errors(), trainer.evaluating() as batch:
            if table is not None:
                found = _of_scores(table.score(module), table.outcome)
            elif (classified := of_classifier(module, task, batch, stopped)) is not None:
                found = classified
            else:
                scores = score(module, task, batch, stopped)
                found = _of_scores(scores, scores.labels)
        save_scores(task.site.home.sample_scores, found, task.site.genesis.network)
    except Exception as error:  # The user's code may refuse a batch of one sample, and the disk may be full.
        log.info("no score of each sample", reason=describe_error(error))


@torch.no_grad()
def of_classifier(module: nn.Module, task: Task, batch: int, stopped: Callable[[], bool]) -> SampleScores | None:
    """Returns each test sample's Brier score, or None unless the loss shows a probability of each class for it."""
    set_mode(module, training=False)
    device, errors, classes, right = next(nn.Module.parameters(module)).device, [], [], 0
    for rows in unless_stopped(task.test.batches(batch), stopped):
        features, labels = moved(task.test.take(rows), device)
        with task.defaults_on(device):
            found = _probabilities(task.loss, call(module, features), labels, len(rows))
        if found is None:
            return None
        risks, truth = (one.cpu().double().numpy() for one in found)
        errors.append(brier_scores(risks, truth))
        classes.append(truth)
        right += int((risks.argmax(1) == truth).sum())
    each = np.concatenate(errors)
    return SampleScores.of(Tested.of_samples(BRIER, each, accuracy=right / len(each)), np.concatenate(classes))


def _probabilities(loss: BatchLoss, outputs: Batch, labels: Batch, samples: int) -> tuple[Tensor, Tensor] | None:
    """Returns the probabilities of shape (samples, classes) and the true classes, if each sample has one class."""
    if (judged := read_predictions(loss, outputs, labels, ())[1]) is None:
        return None
    (function, given, _), _, counted = judged
    scores, truth = given["input"].float(), given["target"]
    if truth.numel() != samples or not counted.all():
        return None
    if function in (functional.cross_entropy, functional.nll_loss):
        return scores.reshape(samples, -1).softmax(1), truth.flatten()
    if function is functional.multi_margin_loss:
        return None
    risk = (scores if function is functional.binary_cross_entropy else scores.sigmoid()).flatten()
    return torch.stack([1 - risk, risk], 1), truth.flatten() > 0.5


def _of_scores(scores: Scores, labels: ArrayLike | None) -> SampleScores:
    return SampleScores.of(Tested.of_scores(scores), labels)
