import math
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy

from p2pnode.training.evaluation.scoring import Scorer

pytestmark = pytest.mark.long


EYE = torch.eye(3)


def scored(loss, outputs, labels, metric=None, size=2):
    scorer = Scorer(loss, metric)
    for one, same in zip(torch.split(outputs, size), torch.split(labels, size), strict=True):
        scorer.add(nn.Identity(), one, same, len(one))
    return scorer.result()


def masked(outputs, labels):
    counted = (labels != 0).float()
    return (cross_entropy(outputs, labels, reduction="none") * counted).sum() / counted.sum()


def hardest(outputs, labels):
    return cross_entropy(outputs, labels, reduction="none").flatten().topk(1).values.mean()


def of_words(outputs, labels):
    return cross_entropy(outputs.flatten(0, 1), labels.flatten())


def of_the_next(outputs, labels):
    return cross_entropy(outputs[:, :-1].flatten(0, 1), labels[:, 1:].flatten())


LABELS = torch.tensor([[1, 0, 1], [1, 2, 0]])
SURE = 200 * torch.stack([EYE[[1, 1, 1]], EYE[[2, 2, 1]]])  # (samples, places, classes)


@pytest.mark.parametrize(
    ("loss", "outputs", "labels", "expected"),
    [
        (cross_entropy, SURE[:, 0], LABELS[:, 0], 1 / 2),
        (nn.CrossEntropyLoss(), SURE.mT, LABELS, 3 / 6),  # as many places as classes
        (of_words, SURE, LABELS, 3 / 6),
        (of_the_next, SURE, LABELS, 2 / 4),
        (partial(cross_entropy, ignore_index=0), SURE.mT, LABELS, 3 / 4),
        (nn.CrossEntropyLoss(ignore_index=255), SURE.mT, LABELS.where(LABELS != 0, 255), 3 / 4),
        (nn.CrossEntropyLoss(weight=torch.tensor([0.0, 1, 1])), SURE.mT, LABELS, 3 / 4),
        (masked, SURE.mT, LABELS, 3 / 4),
        (hardest, SURE.mT, LABELS, 3 / 6),
        (cross_entropy, SURE.mT, EYE[LABELS].mT, 3 / 6),
        (lambda x, y: functional.nll_loss(x.log_softmax(1), y), SURE.mT, LABELS, 3 / 6),
        (lambda x, y: binary_cross_entropy_with_logits(x[:, 0], y.float()), torch.tensor([[1.0], [-3]]), EYE[0, :2], 1),
        (nn.BCELoss(), torch.tensor([[0.4], [0.3]]), EYE[:2, :1], 1 / 2),
    ],
)
def test_accuracy_counts_what_the_loss_counts(loss, outputs, labels, expected):
    evaluation = scored(loss, outputs, labels, size=1)
    assert evaluation.accuracy == pytest.approx(expected)
    assert (evaluation.samples, evaluation.failure) == (2, "")
    assert evaluation.loss == pytest.approx(float(sum(map(loss, outputs.split(1), labels.split(1)))) / 2)


@pytest.mark.parametrize(
    "loss",
    [
        functional.mse_loss,
        lambda x, y: -(x.log_softmax(1) * y).mean(),
        binary_cross_entropy_with_logits,  # classes, or several labels?
        lambda x, y: cross_entropy(x, y) + cross_entropy(x, y.flip(0)),
    ],
)
def test_metric_is_required_if_the_loss_does_not_name_the_right_outputs(loss):
    evaluation = scored(loss, EYE, EYE)
    assert math.isnan(evaluation.accuracy)
    assert "metric is missing: " in evaluation.failure
    assert "Remedy: add metric=" in evaluation.failure


def test_metric_receives_all_samples_at_once():
    from sklearn.metrics import f1_score, roc_auc_score  # slow to load

    torch.manual_seed(0)
    outputs, labels = torch.randn(50, 3), torch.arange(50) // 20  # most batches have one class
    f1 = partial(f1_score, average="macro")
    evaluation = scored(cross_entropy, outputs, labels, lambda x, y: f1(y, x.argmax(1)))
    assert evaluation.accuracy == f1(labels, outputs.argmax(1))
    evaluation = scored(cross_entropy, outputs, (labels > 0).long(), lambda x, y: roc_auc_score(y, x[:, 0]), size=7)
    assert evaluation.accuracy == roc_auc_score(labels > 0, outputs[:, 0])


def test_metric_receives_outputs_in_the_models_form():
    class Form(dict):
        """As `transformers` has it."""

    scorer = Scorer(lambda x, _: x["a"].mean(), lambda x, y: len(x["b"][0]) + len(y) + (type(x) is Form))
    for _ in range(3):
        scorer.add(lambda _: Form(a=torch.ones(2), b=(torch.ones(2, 4), None)), torch.ones(2), torch.ones(2), 2)
    assert scorer.result().accuracy == 6 + 6 + 1


def test_metric_of_unlike_batches_is_the_mean_over_the_samples():
    scorer = Scorer(lambda x, _: x.mean(), lambda x, _: x.shape[1])
    for samples, length in ((1, 4), (3, 8)):
        scorer.add(nn.Identity(), torch.ones(samples, length), torch.ones(samples), samples)
    assert scorer.result().accuracy == 7


def raises(_outputs, _labels):
    raise SystemExit("no more")


@pytest.mark.parametrize(
    ("metric", "reason"),
    [(raises, "SystemExit: no more"), (lambda x, _: x, "only one element"), (lambda *_: (1, 2), "tuple")],
)
def test_failure_of_the_metric_is_a_part_of_the_evaluation(metric, reason):
    evaluation = scored(cross_entropy, EYE, torch.arange(3), metric)
    assert math.isnan(evaluation.accuracy)
    assert math.isfinite(evaluation.loss)
    assert reason in evaluation.failure
    assert "Remedy: return one number" in evaluation.failure


NAN = torch.tensor(torch.nan)


@pytest.mark.parametrize(
    ("outputs", "loss", "no_loss"),
    [
        ([{"boxes": EYE}], lambda *_: torch.tensor(torch.nan), True),
        ([{"boxes": EYE}], lambda *_: NAN, True),
        ([SimpleNamespace(boxes=EYE)], lambda *_: torch.tensor([torch.nan]), True),
        (["a caption"], lambda _, labels: labels.new_full((), fill_value=math.nan), True),
        ([{"boxes": EYE / 0}], lambda *_: torch.tensor(torch.nan), False),
        (EYE - 1e6, lambda outputs, labels: (outputs.log1p() - labels.log1p()).square().mean(), False),
        (SimpleNamespace(loss=NAN), lambda outputs, _: outputs.loss, False),
    ],
    ids=["boxes", "constant", "objects", "text", "bad outputs", "computed", "of the model"],
)
def test_only_a_nan_that_the_function_states_means_no_loss(outputs, loss, no_loss):
    scorer = Scorer(loss, lambda *_: 0.5)
    scorer.add(lambda _: outputs, EYE, EYE, 3)
    assert scorer.result().metric_only == no_loss
