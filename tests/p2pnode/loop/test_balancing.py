"""A script's sampler and loss follow the shares of the classes in its network."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional

import p2pnode
from p2pnode.loop import balancing
from tests.loops import codes_of, homes_for, results, started, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long


AGREED = {"balance": True, "class_shares": "agreed"}


@pytest.fixture(autouse=True)
def no_loss_outlives_its_test():
    """Until the garbage is collected, it would belong to the next script of this thread."""
    yield
    vars(balancing._last).clear()


def train(home, positives, *, balanced=True):
    """The risk that a model without features learns at a site with 200 samples."""
    labels, model = (torch.arange(200) < positives).long(), nn.Linear(1, 1)
    sampler, loss = p2pnode.balance(labels, draws=2000)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0)
    with p2pnode.attach(model, optimizer, home.path) as network:
        while not network.finished:
            drawn = labels[list(sampler)]
            outputs = model(torch.ones(len(drawn), 1))
            (loss(outputs, drawn) if balanced else outputs.mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model(torch.ones(1)).sigmoid().item()


def test_unlike_sites_learn_the_risk_of_all(tmp_path):
    homes = homes_for(nn.Linear(1, 1), tmp_path, 3, rounds=8, training=AGREED, outer_momentum=0.0)
    risks = results([started(train, home, positives) for home, positives in zip(homes, (0, 2, 10), strict=True)])
    assert risks == pytest.approx([0.02] * 3, rel=0.12)
    assert not any(map(warnings_of, homes))


def test_unknown_shares_and_an_unused_loss_are_reported(tmp_path):
    [home] = homes_for(nn.Linear(1, 1), tmp_path, rounds=1)
    train(home, 10, balanced=False)
    assert codes_of(home) == ["attach.class-shares-unknown", "attach.balanced-loss-unused"]


def test_balanced_network_refuses_a_script_that_does_not_balance(tmp_path):
    model = nn.Linear(1, 1)
    [home] = homes_for(model, tmp_path, training=AGREED)
    with raises("balance.not-called", match=r"p2pnode\.balance\(labels\)"):
        results([started(p2pnode.attach(model, None, home.path).__enter__)])


def test_loss_is_plain_in_evaluation_and_scaled_for_accumulation():
    labels, logits = torch.tensor([0, 0, 0, 1]), torch.zeros(4, 2)
    loss = p2pnode.balance(labels.tolist()).loss
    assert loss({"logits": logits}, labels, 8) == functional.cross_entropy(loss.adjust(logits), labels) / 2
    assert loss(logits, labels) < functional.cross_entropy(logits, labels)
    with torch.no_grad():
        assert loss(logits, labels) == functional.cross_entropy(logits, labels)


def test_ranks_draw_different_samples(monkeypatch):
    first = list(p2pnode.balance([0, 1] * 50).sampler)
    monkeypatch.setenv("RANK", "1")
    assert list(p2pnode.balance([0, 1] * 50).sampler) != first


@pytest.mark.parametrize(
    ("labels", "code"),
    [
        (["cat", "dog"], "balance.labels-not-numbers"),
        ([], "balance.labels-not-classes"),
        ([0.5], "balance.labels-not-classes"),
        ([[1, 1], [0, 0]], "balance.labels-not-classes"),
    ],
)
def test_labels_must_be_numbered_classes(labels, code):
    with raises(code) as refusal:
        p2pnode.balance(labels)
    assert refusal.value.remedy


def test_other_ranks_take_the_shares_of_rank_0():
    sent, logits = [], torch.zeros(1, 3)
    first = p2pnode.balance([0, 1]).loss
    balancing.active().shares, balancing.active().floor = (5.0, 1.0, 2.0), 0.01
    balancing.share(SimpleNamespace(several=True, leads=True, floats=sent.append))
    second = p2pnode.balance([0, 1]).loss
    assert not torch.equal(first.adjust(logits), second.adjust(logits))
    balancing.share(SimpleNamespace(several=True, leads=False, floats=lambda _: tuple(sent[0])))
    assert torch.equal(first.adjust(logits), second.adjust(logits))


def test_ranks_follow_the_shares_when_they_change_during_the_run(tmp_path, monkeypatch):
    sent, share, model = [], balancing.share, nn.Linear(1, 1)
    several = SimpleNamespace(several=True, leads=True, floats=sent.append)
    monkeypatch.setattr(balancing, "share", lambda _: share(several))
    [home] = homes_for(model, tmp_path, rounds=1, training=AGREED | {"balance_floor": 0.01})
    loss, optimizer = p2pnode.balance([0, 0, 1]).loss, torch.optim.SGD(model.parameters(), lr=0.1)
    with p2pnode.attach(model, optimizer, home.path) as network:
        balancing.active().shares = lambda: (7.0, 3.0)  # as the node does in the network after a change of members
        while not network.finished:
            loss(model(torch.ones(1, 1)), torch.ones(1)).backward()
            optimizer.step()
    assert (sent[1], sent[-1]) == ([0.01, True, 2, 1], [0.01, True, 7, 3])


def test_call_inside_the_block_gets_the_networks_shares_or_is_refused(tmp_path):
    model, logits = nn.Linear(1, 1), torch.zeros(1, 2)

    def shift_inside(home, *, also_before):
        before = p2pnode.balance([0, 1]) if also_before else None
        with p2pnode.attach(model, None, home.path):
            raise LookupError(p2pnode.balance([0, 1]).loss.adjust(logits), before)

    [home] = homes_for(model, tmp_path / "stated", training={"balance": True, "class_shares": (98.0, 2.0)})
    shift, _ = started(shift_inside, home, also_before=True).exception(60).args
    assert (shift[0, 1] - shift[0, 0]).exp().item() == pytest.approx(49)
    [home] = homes_for(model, tmp_path / "plain")
    assert "call it before attach" in str(started(shift_inside, home, also_before=False).exception(60))
