"""A new network balances by default only a task that balancing cannot break, and whose meaning it keeps."""

import random
import shlex

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, TensorDataset, WeightedRandomSampler

import p2pnode
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.config.genesis import Training
from p2pnode.config.settings.table import choose
from p2pnode.testbed.simulation.trial import Trial
from p2pnode.training.tasks import user_task
from p2pnode.training.tasks.default_balance import balances_by_default
from p2pnode.training.trainer import Trainer

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


class Rows(Dataset):
    def __init__(self, targets=None, labels=Y):
        self.labels = labels
        if targets is not None:
            self.targets = targets.tolist()

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], int(self.labels[index])


class Logging(nn.Linear):
    def forward(self, features):
        self.logged = functional.binary_cross_entropy_with_logits(features[:, 0], features[:, 1].sigmoid())
        return super().forward(features)


def zeros():
    return nn.Sequential(nn.Linear(4, 3), nn.Threshold(1e9, 0))


def elsewhere():
    raise FileNotFoundError("the data are at the members")


def focal(logits, labels):
    losses = functional.cross_entropy(logits, labels, reduction="none")
    return ((1 - (-losses).exp()) ** 2 * losses).mean()


PLAIN = {
    "model": [lambda: nn.Linear(4, 3), lambda: nn.Linear(4, 7), zeros],
    "data": [
        (X, Y),
        (X, Y % 2),
        Rows(Y),
        DataLoader(TensorDataset(X, Y), 8, shuffle=True),
        Subset(ConcatDataset([TensorDataset(X, Y)] * 2), range(5, 69)),
    ],
    "loss": [functional.cross_entropy, nn.CrossEntropyLoss(), lambda z, y: functional.nll_loss(z.log_softmax(1), y)],
    "optimizer": [None],
    "personal": [None],
    "shared": [False],
}
OTHER = {
    "model": [
        lambda: nn.Linear(4, 2),
        lambda: nn.Sequential(nn.Linear(4, 6), nn.Unflatten(1, (3, 2))),
        lambda: nn.Sequential(nn.Linear(4, 3), nn.Softmax(1)),
        lambda: Logging(4, 3),
    ],
    "data": [
        (X, X[:, :3].softmax(1)),
        (X, X[:, 0]),
        Rows(),
        Rows(Y, labels=2 - Y),
        DataLoader(TensorDataset(X, Y), 8, sampler=WeightedRandomSampler(1 + Y, 64)),
        elsewhere,
    ],
    "loss": [
        nn.CrossEntropyLoss(torch.tensor([1.0, 2, 3])),
        nn.CrossEntropyLoss(label_smoothing=0.1),
        nn.CrossEntropyLoss(ignore_index=-1),
        nn.CrossEntropyLoss(ignore_index=2),
        nn.MultiMarginLoss(),
        focal,
        lambda z, y: functional.cross_entropy(z / 2, y),
    ],
    "optimizer": [lambda model: torch.optim.Adam(model.parameters())],
    "personal": ["bias"],
    "shared": [True],
}


@pytest.mark.parametrize("seed", range(3))
def test_default_balances_exactly_the_plain_classifications_and_they_train(seed, monkeypatch):
    draw, chosen = random.Random(seed), choose(recipe="consensus", task="own.py:task")
    for changed, is_plain in (
        ({part: one}, kind is PLAIN) for kind in (PLAIN, OTHER) for part, each in kind.items() for one in each
    ):
        task = p2pnode.task(**{part: draw.choice(plain) for part, plain in PLAIN.items()} | changed, name="own")
        monkeypatch.setattr(user_task, "own", lambda _, task=task: task)
        monkeypatch.setattr(user_task, "built_own", lambda *_, task=task: task.build(None))
        assert balances_by_default(chosen, 1) == is_plain, changed
        assert not balances_by_default(chosen, 1, simulated=True), "simulated sites all load the same data"
        if is_plain:
            settings = Training(steps=1, local_batch=8, momentum=0.0, lr=0.1, balance=True)
            Trainer(task.build(None), torch.arange(64), 0, 0, settings, device="cpu").step(0)


@pytest.mark.parametrize(
    ("other", "f", "balances"),
    [
        ({}, 1, True),
        ({}, 0, False),
        ({"alpha": None}, 1, False),
        ({"recipe": "trimmed"}, 1, False),
        ({"balance": False}, 1, False),
        ({"privacy": 8.0}, 1, False),
        ({"secure_aggregation": True}, 1, False),
    ],
)
def test_network_and_simulation_balance_only_where_it_pays_and_may_reveal_counts(other, f, balances, capsys):
    values = {"task": "digits", "recipe": "consensus", "alpha": 0.5} | other
    assert bool(draft_network(choose(**values), f).values["training"]["balance"]) == balances
    assert ("--no-balance" in "".join(capsys.readouterr())) == balances
    options = {"secure_aggregation": values.pop("secure_aggregation", False)}
    assert Trial(nodes=5, byzantine=0, f=f, options=options, **values).training().balance == balances


@pytest.mark.parametrize(("balance", "flag"), [(None, "--balance"), (False, "--no-balance")])
def test_command_that_repeats_a_simulation_states_the_choice(balance, flag):
    sweep = Trial("digits", "consensus", 5, 0, 1, alpha=0.5, balance=balance).sweep()
    assert flag in shlex.split(sweep.scenario(0).command(0))
