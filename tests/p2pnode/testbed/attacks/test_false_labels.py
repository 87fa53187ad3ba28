"""An attacker on false labels teaches a model its best wrong answers."""

import pytest
import torch

from p2pnode.config.genesis import Training
from p2pnode.testbed.attacks.label_flipping import poisoned
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from tests.raising import raises
from tests.small_trainer import advance


def trainer(attacks, *, balance=False):
    schedule = Training(steps=1, local_batch=32, momentum=0.0, lr=0.3, balance=balance)
    return Trainer(poisoned(build("digits", None), attacks), torch.arange(300), 0, 0, schedule, device="cpu")


def recalls(trained):
    features, labels = trained.task.test.tensors
    right = trained.module(features).argmax(1) == labels
    return labels.bincount(right.float()) / labels.bincount()


@pytest.mark.long
def test_false_labels_undo_all_classes_and_erasing_trains_on_one():
    honest = advance(trainer([]), range(100))
    false, erasing = trainer(["false-labels"]), trainer(["erase-class=4"])
    for attacker, steps in ((false, 20), (erasing, 1)):
        attacker.restore(honest.state())
        advance(attacker, range(steps))
    assert recalls(honest).mean() > 0.8 > 0.4 > recalls(false).mean()
    assert recalls(honest)[4] > 0.7 > 0.1 > recalls(erasing)[4]
    features, _ = erasing.task.tamper(honest.module, *erasing.minibatch(0))
    assert (honest.module(features).argmax(1) == 4).float().mean() > 0.8


def test_attacker_does_not_balance_its_loss():
    assert torch.equal(trainer(["false-labels"], balance=True).step(0), trainer(["false-labels"]).step(0))


@pytest.mark.parametrize(
    ("task", "attack", "code", "named"),
    [
        ("regression", "false-labels", "attack.needs-labelled-tensors", "'false-labels'"),
        ("digits", "erase-class=10", "attack.class-not-present", "class 10"),
    ],
)
def test_attack_that_would_do_nothing_is_refused(task, attack, code, named):
    with raises(code, match=named):
        poisoned(build(task, None), [attack])
