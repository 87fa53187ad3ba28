from random import Random

import pytest
from torch.optim.lr_scheduler import OneCycleLR

from p2pnode.sitedata.description import Description, PeerData
from p2pnode.training.optimizers.common_epoch import STATEMENTS_MAX, CommonEpoch
from tests.p2pnode.training.optimizers.test_schedules import halving, watched
from tests.small_trainer import advance


def having_heard(epochs, f=0):
    common = CommonEpoch([str(peer) for peer in range(9)], f)
    for peer, epoch in enumerate(epochs):
        common.hear(str(peer), epoch)
    return common


def by_epochs(sgd):
    return [sgd], [halving(sgd)]


def test_epoch_is_that_of_the_pooled_data_at_every_site():
    assert having_heard([30, 3, 3, 3], 1).length(30) == having_heard([30, 30, 3, 3], 1).length(3) == 14


def test_liars_cannot_move_the_epoch_out_of_the_honest_range_however_few_are_heard():
    for chance in map(Random, range(500)):
        f = chance.randrange(4)
        honest = [chance.choice((20, 21, 90)) for _ in range(chance.randint(1, 7))]
        lies = [chance.choice((1, 2**63 - 1)) for _ in range(chance.randint(0, f))]
        assert min(honest) <= having_heard(honest[1:] + lies, f).length(honest[0]) <= max(honest)


def test_invalid_foreign_and_endless_statements_are_ignored():
    common, peers = CommonEpoch(["b"], 0), PeerData(Description(), 0)
    peers.share_epoch(4, common.hear)
    common.restore({"removed": 7})
    for peer, epoch in (("b", 0), ("b", 10**400), ("left-out", 5)):
        peers.hear(peer, b'{"epoch": %d}' % epoch, training=True)
    assert common.statements == {}
    for epoch in range(1, 50):
        peers.hear("b", Description(epoch=epoch).document, training=True)
    assert common.statements == {"b": STATEMENTS_MAX}


@pytest.mark.long
@pytest.mark.parametrize(("theirs", "epoch"), [(2, 3), (4, 4), (10, 7)])
def test_rate_depends_neither_on_when_a_peer_was_heard_nor_on_a_restart_without_it(theirs, epoch):
    (before, early, _), (after, late, _) = (watched(by_epochs, common_epoch=having_heard([])) for _ in range(2))
    advance(before, range(10)).common_epoch.hear("0", theirs)
    before.step(10)
    after.restore(advance(before, range(10, 13)).state())
    advance(after, range(13, 22))
    assert early[10:] + late == [0.5 ** (number // epoch) for number in (10, *range(10, 22))]


@pytest.mark.long
def test_schedule_that_would_end_early_keeps_its_epoch():
    (trainer, rates, _), (alone, expected, _) = (
        watched(lambda sgd: ([sgd], [OneCycleLR(sgd, 0.1, total_steps=15)]), common_epoch=common)
        for common in (having_heard([1, 1]), None)
    )
    advance(trainer, range(40))
    advance(alone, range(40))
    assert rates == expected
    assert any("does not last" in text for text in trainer.notices.texts)
