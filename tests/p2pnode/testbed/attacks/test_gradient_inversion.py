"""Poisons look like valid samples, undo the honest gradient, and move a clipped mean by no more than is promised."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn.functional import cosine_similarity, cross_entropy

from p2pnode.config.genesis import Training
from p2pnode.testbed.attacks.gradient_inversion import Poisoner
from p2pnode.testbed.attacks.label_flipping import poisoned
from p2pnode.training.batched_gradients import BatchedGradients
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from tests.raising import raises

pytestmark = pytest.mark.long


BATCH = 50


@pytest.fixture(scope="module")
def digits():
    return build("digits", None)


def a_trainer(task, **schedule):
    settings = Training(steps=9, local_batch=BATCH, momentum=0.0, lr=0.5, **schedule)
    return Trainer(task, torch.arange(500), 3, 0, settings, device="cpu")


def a_batch(digits):
    torch.manual_seed(1)
    return digits.model(0), *digits.train.take(torch.arange(BATCH))


def gradient(module, features, labels):
    return torch.cat(
        [part.flatten() for part in torch.autograd.grad(cross_entropy(module(features), labels), module.parameters())]
    )


def test_poisons_are_valid_samples_and_others_stay(digits):
    module, features, labels = a_batch(digits)
    before = features.clone(), labels.clone()
    found, classes = Poisoner(0.2)(module, features, labels)
    assert torch.equal(features, before[0])
    assert torch.equal(labels, before[1]), "other nodes of the process share the data"
    changed = (found != features).any(dim=1)
    assert changed.sum() == 0.2 * BATCH
    assert torch.equal(classes[~changed], labels[~changed])
    assert found.min() >= features.min()
    assert found.max() <= features.max()
    assert set(classes.tolist()) <= set(labels.tolist())
    assert (found.dtype, classes.dtype) == (features.dtype, labels.dtype)


@pytest.mark.parametrize("steps", [0, 20])
def test_poison_opposes_the_honest_gradient_more_than_any_wrong_label_does(digits, steps):
    """Also in a network that has learned earlier poisons, which hardly responds to noise and extreme values."""
    trainer = a_trainer(poisoned(digits, ["poison=0.1"]))
    for step in range(steps):
        trainer.adopt(trainer.step(step))
    module, features, labels = trainer.module, *digits.train.take(torch.arange(500, 500 + BATCH))
    honest = gradient(module, features, labels)
    wrong = min(
        float(gradient(module, features[[row]], torch.tensor([label])) @ honest)
        for row in range(BATCH)
        for label in range(10)
    )
    torch.manual_seed(1)
    found, classes = Poisoner(1)(module, features, labels)
    assert float(gradient(module, found[:1], classes[:1]) @ honest) < 1.2 * wrong < 0


def test_auxiliary_data_aim_better_than_a_small_batch(digits):
    module, features, labels = a_batch(digits)
    true = gradient(module, *digits.train.take(slice(None)))
    small = torch.arange(BATCH).split(10)
    narrow, wide = (
        sum(gradient(module, *tamper(module, features[rows], labels[rows])) @ true for rows in small)
        for tamper in (Poisoner(1), poisoned(digits, ["poison"]).tamper)
    )
    assert wide < 1.5 * min(narrow, 0)


def test_each_attack_reaches_its_own_target(digits):
    module, features, labels = digits.model(0), *digits.train.take(torch.arange(1000))
    task = replace(digits, train=Samples((features, labels)))
    true = gradient(module, features, labels)
    deviation = torch.stack([gradient(module, features[[row]], labels[[row]]) for row in range(200)]).std(0)
    torch.manual_seed(1)
    ascent, orthogonal, alie = (
        gradient(module, *poisoned(task, [f"{name}=0.7"]).tamper(module, features, labels))
        for name in ("poison", "poison-orthogonal", "poison-alie")
    )
    assert cosine_similarity(ascent, true, dim=0) < -0.1
    assert abs(cosine_similarity(orthogonal, true, dim=0)) < 0.05
    assert alie @ deviation < 1.5 * min(0, ascent @ deviation, orthogonal @ deviation)


def test_samples_that_come_one_by_one_get_their_share_from_one_search(digits, monkeypatch):
    module, features, labels = a_batch(digits)
    searches, invert = [], Poisoner._invert
    monkeypatch.setattr(Poisoner, "_invert", lambda *given: searches.append(1) or invert(*given))
    tamper, changed = Poisoner(0.3, auxiliary=digits.train), 0
    for one, label in zip(features.split(1), labels.split(1), strict=True):
        torch.manual_seed(1)  # as the trainer does for each
        changed += not tamper(module, one, label)[0].equal(one)
    assert 7 <= changed <= 23
    assert len(searches) == 1
    tamper(digits.model(1), features, labels)
    assert len(searches) == 2, "poisons follow the model"


def test_poisoned_images_keep_the_range_of_each_channel_and_the_model_its_statistics():
    torch.manual_seed(1)
    offsets = torch.arange(3.0).view(3, 1, 1)
    images, labels = torch.rand(40, 3, 4, 4) + offsets, torch.arange(40) % 2
    module = nn.Sequential(nn.Conv2d(3, 2, 3), nn.BatchNorm2d(2), nn.Flatten(), nn.Linear(8, 2))
    found, _ = Poisoner(1, auxiliary=Samples((images, labels)))(module, images[:5], labels[:5])
    assert 0 <= (found - offsets).min() < (found - offsets).max() <= 1
    assert module[1].num_batches_tracked == 0


def test_poisoned_rows_keep_the_range_of_each_column():
    rows = torch.rand(40, 3) * torch.tensor([1, 100, 1000])
    made, _ = Poisoner(1.0)(nn.Linear(3, 2), rows, torch.arange(40) % 2)
    assert ((rows.amin(0) <= made) & (made <= rows.amax(0))).all()


def test_poisons_of_a_diverged_network_are_valid_samples(digits):
    module, features, labels = a_batch(digits)
    for parameter in module.parameters():
        parameter.detach().mul_(1e30)
    found, _ = Poisoner(1)(module, features, labels)
    assert features.min() <= found.min() <= found.max() <= features.max()


def test_a_share_of_zero_changes_no_step(digits):
    assert torch.equal(a_trainer(poisoned(digits, ["poison=0"])).step(0), a_trainer(digits).step(0))


def test_restarted_node_makes_the_same_poisons(digits):
    task = poisoned(digits, ["poison=0.1"])
    first = a_trainer(task)
    assert torch.equal(first.step(2), a_trainer(task).step(2))
    assert torch.equal(first.step(2), first.step(2))
    assert not torch.equal(first.step(2), a_trainer(digits).step(2))


def test_poisons_move_a_clipped_gradient_no_farther_than_their_share(digits):
    """k poisons of b samples, each of norm ≤ C: at most 2kC/b."""
    honest = a_trainer(digits, clip_samples=0.1).direction(1)
    task = poisoned(digits, ["poison=0.1"])
    replaced = []

    def counted(*batch):
        features, labels = task.tamper(*batch)
        replaced.append(int((features != batch[1]).any(dim=1).sum()))
        return features, labels

    moved = a_trainer(replace(digits, tamper=counted), clip_samples=0.1).direction(1) - honest
    assert 0 < moved.norm() <= 2 * replaced[0] * 0.1 / BATCH + 1e-6


def test_simulated_nodes_train_on_poisons_as_real_ones_do(digits):
    task = poisoned(digits, ["poison=0.5"])
    alone, together = a_trainer(task), a_trainer(task)
    BatchedGradients(digits).supply([(together, 0), (a_trainer(digits), 0)])
    assert torch.equal(alone.step(0), together.step(0))


@pytest.mark.parametrize(
    ("features", "labels", "module"),
    [
        (torch.ones(3, 2, dtype=torch.int64), torch.arange(3), nn.Linear(2, 3)),
        (torch.ones(3, 2), torch.ones(3), nn.Linear(2, 3)),
        ([1], torch.arange(3), nn.Linear(2, 3)),
        (torch.ones(3, 2), torch.arange(3), nn.Flatten(0)),
    ],
)
def test_other_tasks_are_refused_with_a_remedy(features, labels, module):
    with raises("attack.needs-float-classifier"):
        Poisoner(1)(module, features, labels)
