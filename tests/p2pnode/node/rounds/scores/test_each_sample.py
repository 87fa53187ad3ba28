"""A run keeps a score of each test sample, within the trainer's bounds, and never fails for it."""

import sys
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pnode.config.site.home import Home
from p2pnode.node.rounds.scores.each_sample import keep_sample_scores, of_classifier
from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.sitedata.evaluation.sample_scores import load_scores
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import Trainer
from tests.model_sets import network

RISKS, LABELS = torch.tensor([0.9, 0.6, 0.2]), torch.tensor([1, 0, 0])
BOTH = torch.stack([1 - RISKS, RISKS], 1)
GENESIS = network()


def scores(outputs, labels, loss):
    model, samples = nn.PReLU(init=1.0), Samples((outputs, labels))
    return of_classifier(model, Task("task", lambda: model, loss, None, samples, samples), 2, lambda: False)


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


@pytest.fixture
def kept(tmp_path):
    """Returns a function that lets a site's trainer keep its scores, and returns what the home then has."""

    def keep(model, data, loss, stopped=lambda: False, *, has_test=True, folder=tmp_path, **table):
        home, train = Home(folder), Samples(data)
        task = Task("task", lambda: model, loss, None, train, Samples(data) if has_test else train)
        kind = type("Site", (SiteTask,), {"is_table": bool(table), **table})
        task = kind.of(task, Mock(home=home, genesis=GENESIS), rows := torch.arange(len(train)))
        home.sample_scores.unlink(missing_ok=True)
        keep_sample_scores(Trainer(task, rows, 0, 0, GENESIS.training, device="cpu"), Mock(), stopped)
        return load_scores(home.sample_scores, GENESIS.network)

    return keep


CLASSES, NUMBERS = ((BOTH, LABELS), functional.cross_entropy), ((RISKS, RISKS / 2), functional.mse_loss)


def test_language_model_is_scored_in_the_trainers_small_batches(kept):
    model, sizes = nn.Sequential(nn.Embedding(50_000, 1), nn.Linear(1, 50_000)), []
    model.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    tokens = torch.arange(20).view(10, 2)
    found = kept(model, (tokens, tokens), lambda outputs, labels: functional.cross_entropy(outputs.mT, labels))
    assert (found.tested.samples, max(sizes)) == (10, 4)


@pytest.mark.parametrize("task", [CLASSES, NUMBERS])
def test_scoring_is_seeded_and_leaves_the_weights_alone(kept, task):
    def noisy(module, _, outputs):
        module.weight.data += 1
        return outputs + torch.rand_like(outputs)

    (model := nn.PReLU(init=1.0)).register_forward_hook(noisy)
    assert (kept(model, *task).tested.value, model.weight.item()) == (kept(model, *task).tested.value, 1)


@pytest.mark.parametrize(("task", "passes"), [(CLASSES, 0), (NUMBERS, 1), (NUMBERS, 3)])
def test_stop_ends_the_scoring_before_the_next_batch(kept, task, passes):
    model, seen = nn.PReLU(), []
    model.register_forward_pre_hook(lambda *_: seen.append(None))
    assert (kept(model, *task, lambda: len(seen) >= passes), len(seen)) == (None, passes)


def test_failure_of_the_users_code_or_of_the_disk_does_not_fail_the_run(kept, tmp_path):
    assert kept(nn.PReLU(), CLASSES[0], lambda *_: 1 / 0) is None
    assert kept(nn.PReLU(), CLASSES[0], lambda *_: sys.exit()) is None
    assert kept(nn.PReLU(), *CLASSES, folder=tmp_path / "missing") is None


def test_training_data_are_not_scored(kept):
    assert kept(nn.PReLU(), *CLASSES, has_test=False) is None


def test_table_keeps_its_patients_and_a_digest_of_its_outcomes_unless_its_tests_repeat(kept):
    def of_table(times, *, repeat=False):
        found = Scores("C-index", np.ones(3), patients=np.array([0.7, 0.2, 0.7]))
        return kept(nn.PReLU(), *NUMBERS, score=lambda *_: found, outcome=np.array(times), has_held_out=not repeat)

    assert of_table([1, 2, 3]).tested.patients.tolist() == [1, 0, 1]
    assert of_table([1, 2, 3]).labels == of_table([1, 2, 3]).labels != of_table([1, 2, 4]).labels
    assert of_table([1, 2, 3], repeat=True) is None


@pytest.mark.parametrize("loss", [functional.cross_entropy, functional.multi_margin_loss])
def test_digest_changes_with_the_classes(kept, loss):
    assert kept(nn.PReLU(), (BOTH, LABELS), loss).labels != kept(nn.PReLU(), (BOTH, 1 - LABELS), loss).labels
