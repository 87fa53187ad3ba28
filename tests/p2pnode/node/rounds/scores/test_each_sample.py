"""A classifier gets a Brier score for each test sample, whichever of torch's losses it uses."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pnode.node.rounds.scores.each_sample import of_classifier
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.task import Task

RISKS, LABELS = torch.tensor([0.9, 0.6, 0.2]), torch.tensor([1, 0, 0])
BOTH = torch.stack([1 - RISKS, RISKS], 1)


def scores(outputs, labels, loss):
    model, samples = nn.PReLU(init=1.0), Samples((outputs, labels))
    return of_classifier(model, Task("task", lambda: model, loss, None, samples, samples))


@pytest.mark.parametrize(
    ("outputs", "labels", "loss"),
    [
        (BOTH.log() + 3, LABELS, functional.cross_entropy),
        (BOTH.log(), LABELS, functional.nll_loss),
        (RISKS.logit()[:, None], LABELS.float()[:, None], functional.binary_cross_entropy_with_logits),
        (RISKS, LABELS.float(), functional.binary_cross_entropy),
    ],
)
def test_each_form_of_outputs_gives_the_same_scores(outputs, labels, loss):
    found = scores(outputs, labels, loss).tested
    assert (found.each, found.accuracy) == (pytest.approx(np.array([0.01, 0.36, 0.04]), abs=1e-6), 2 / 3)


@pytest.mark.parametrize(
    ("outputs", "labels", "loss"),
    [
        (RISKS, RISKS, functional.mse_loss),
        (BOTH, LABELS, functional.multi_margin_loss),
        (BOTH, BOTH, functional.cross_entropy),
        (BOTH, torch.tensor([1, 0, -100]), functional.cross_entropy),
        (BOTH[:, :, None].expand(3, 2, 4), LABELS[:, None].expand(3, 4), functional.cross_entropy),
    ],
    ids=["numbers", "margins", "soft labels", "ignored label", "sequences"],
)
def test_other_tasks_are_no_classifiers(outputs, labels, loss):
    assert scores(outputs, labels, loss) is None
