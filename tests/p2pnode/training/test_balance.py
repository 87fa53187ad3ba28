"""Balanced training gives every site the same best model: the one for the network's shares of the classes."""

import math

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from p2pnode.config.genesis import Training
from p2pnode.training.balance import Balance, classes_in, require_classes
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer
from tests.raising import raises
from tests.small_trainer import advance

pytestmark = pytest.mark.long


LABELS = torch.tensor([0] * 90 + [1] * 10)
ONES = torch.ones(100, 1)


def trainer(model, data, loss, **settings):
    values = {"steps": 1, "local_batch": 100, "momentum": 0.0, "lr": 1.0, "balance": True, "class_shares": (98, 2)}
    task = make_task("mine", model, data, loss)
    return Trainer(task, torch.arange(100), 0, 0, Training(**values | settings), device="cpu")


class OwnLoss(nn.Linear):
    """As the models of transformers."""

    def forward(self, features, labels):
        return functional.cross_entropy(super().forward(features), labels)


def two():
    return nn.Linear(1, 2)


def one():
    return nn.Linear(1, 1)


FORMS = {
    "logits": (two, (ONES, LABELS), nn.CrossEntropyLoss()),
    "one-hot": (two, (ONES, functional.one_hot(LABELS).float()), functional.cross_entropy),
    "logarithms": (two, (ONES, LABELS), lambda z, y: functional.nll_loss(z.log_softmax(1), y)),
    "one logit": (one, (ONES, LABELS[:, None].float()), nn.BCEWithLogitsLoss()),
    "probability": (one, (ONES, LABELS.float()), lambda z, y: functional.binary_cross_entropy(z[:, 0].sigmoid(), y)),
    "in the model": (lambda: OwnLoss(1, 2), {"features": ONES, "labels": LABELS}, lambda loss, _: loss),
    "own sampler": (
        two,
        DataLoader(TensorDataset(ONES, LABELS), 100, sampler=WeightedRandomSampler(1 + 35 * LABELS, 100)),
        functional.cross_entropy,
    ),
}


def risk(module):
    logits = (module.weight[:, 0] + module.bias).detach()
    return float(logits.softmax(0)[1] if len(logits) > 1 else logits.sigmoid())


@pytest.mark.parametrize("form", FORMS)
def test_site_with_ten_percent_learns_the_networks_two_percent(form):
    trained = advance(trainer(*FORMS[form], lr_decay_every=10), range(80))
    assert risk(trained.module) == pytest.approx(0.02, rel=0.12)


def test_clipped_samples_are_balanced_too():
    trained = advance(trainer(*FORMS["logits"], lr_decay_every=10, clip_samples=100.0), range(60))
    assert risk(trained.module) == pytest.approx(0.02, rel=0.12)


def test_loss_is_unchanged_in_evaluation_and_without_the_option():
    balanced, plain = trainer(*FORMS["logits"]), trainer(*FORMS["logits"], balance=False, class_shares=None)
    assert balanced.evaluate() == plain.evaluate()
    assert risk(advance(plain, range(30)).module) == pytest.approx(0.1, rel=0.02)


def test_classes_are_drawn_by_a_root_of_their_counts_and_unlabelled_samples_never():
    weights = Balance(torch.cat([LABELS, torch.tensor([-100])])).weights
    assert float(weights[90:100].sum() / weights.sum()) == pytest.approx(1 / (1 + 9**0.6))
    assert weights[-1] == 0


def learned_shares(counts, shares):
    """The probabilities that minimise a site's loss if the features tell nothing."""
    balance = Balance(labels := torch.arange(len(counts)).repeat_interleave(torch.tensor(counts)), shares)
    return (labels.bincount(balance.weights).log() - balance.shift(len(counts))).softmax(0).tolist()


def test_site_goes_half_way_to_counted_shares_and_all_the_way_to_stated_ones_or_to_a_risk():
    assert learned_shares([60, 30, 10], (1, 1, 1)) == pytest.approx([1 / 3] * 3)
    assert learned_shares([90, 10], lambda: (98, 2)) == pytest.approx([0.98, 0.02])
    assert learned_shares([60, 30, 10], lambda: (6, 3, 1)) == pytest.approx([0.6, 0.3, 0.1])
    first, _, last = learned_shares([60, 30, 10], lambda: (1, 1, 1))
    assert first / last == pytest.approx(6**0.3)


class Listed(TensorDataset):
    """Lists its labels as torchvision's data sets do, and may change them when it is read."""

    def __init__(self, transform):
        super().__init__(ONES, LABELS)
        self.targets, self.transform, self.reads = LABELS.tolist(), transform, 0

    def __getitem__(self, index):
        self.reads += 1
        return ONES[index], self.transform(self.targets[index])


def test_listed_labels_spare_the_reading_of_all_samples_unless_a_transform_changes_them():
    assert require_classes(Samples(listed := Listed(int))).equal(LABELS)
    assert listed.reads < 10
    assert require_classes(Samples(Listed(lambda label: 2 * label))).equal(2 * LABELS)


def test_site_that_lacks_a_class_lowers_it_only_a_little():
    shift = Balance(torch.zeros(50, dtype=torch.int64), (1, 1)).shift(2)
    assert 0 < math.exp(shift[1] - shift[0]) < 0.05


def test_floor_of_the_genesis_sets_how_far_a_site_lowers_a_class_that_it_lacks():
    def lowered(**settings):
        logits = torch.zeros(1, 10, requires_grad=True)
        parts = lambda: nn.Linear(1, 10), (ONES, LABELS), functional.cross_entropy
        with trainer(*parts, class_shares="equal", **settings)._batches.balancing():
            functional.cross_entropy(logits, LABELS[:1]).backward()
        return float(logits.grad[0, 9])

    assert lowered() == pytest.approx(0.02 / 1.16)
    assert lowered(balance_floor=0.05) == pytest.approx(0.005 / 1.04)


@pytest.mark.parametrize("counted", [(), (0, 0, 5), (3,), (1, 1, 1, 1, 1e9)])
def test_shift_is_finite_whatever_the_network_counted(counted):
    assert Balance(LABELS, lambda: counted).shift(4).isfinite().all()


@pytest.mark.parametrize(
    "labels", [torch.rand(9), torch.ones(9, 3), torch.zeros(9, 2, 2), torch.tensor([5000]), torch.tensor([math.nan])]
)
def test_other_labels_are_no_classes(labels):
    assert classes_in(labels) is None


@pytest.mark.parametrize(
    ("parts", "settings", "code", "named"),
    [
        ((one, (ONES, LABELS[:, None].float()), functional.mse_loss), {}, "balance.unknown-loss", None),
        ((one, (ONES, ONES / 3), functional.mse_loss), {}, "balance.labels-not-classes", None),
        ((two, FORMS["one-hot"][1], nn.BCEWithLogitsLoss()), {}, "balance.multi-label-loss", None),
        ((two, (ONES, 2 * LABELS), functional.cross_entropy), {}, "balance.label-out-of-range", "label is 2"),
        ((one, (ONES, 2 * LABELS - 1), nn.BCEWithLogitsLoss()), {}, "balance.labels-not-classes", None),
        ((two, (ONES, LABELS), nn.CrossEntropyLoss(torch.ones(2))), {}, "balance.loss-has-class-weights", None),
        (
            (*FORMS["one logit"][:2], nn.BCEWithLogitsLoss(pos_weight=torch.ones(1))),
            {},
            "balance.loss-has-class-weights",
            None,
        ),
        (FORMS["logits"], {"class_shares": (1, 1, 1)}, "balance.wrong-number-of-shares", "3 numbers.* 2 classes"),
        (FORMS["logits"], {"privacy": 3.0}, "conflict.balance.privacy", "--privacy"),
    ],
)
def test_what_cannot_be_balanced_is_refused(parts, settings, code, named):
    with raises(code, match=named):
        trainer(*parts, **settings).step(0)
