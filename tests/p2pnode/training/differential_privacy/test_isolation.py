import random
import traceback

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

import p2pnode
from p2pnode.config.genesis import Training
from p2pnode.errors import UserCodeError
from p2pnode.monitoring.log import open_log
from p2pnode.training.differential_privacy import isolation
from p2pnode.training.differential_privacy.accountant import Spending
from p2pnode.training.differential_privacy.private_gradients import Budget, PrivateSums
from p2pnode.training.rehearsal import rehearse
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer
from tests.raising import raises
from tests.small_trainer import X, Y, net

NORM, LR = 0.1, 1.0
RARE = torch.cat([torch.full((1, 4), 50.0), X[1:]])
"""No test sample is like the first one, so no rehearsal sees what it sets off."""
TEST = X.flip(1), Y


class Noiseless(PrivateSums):
    def add_noise(self, number, total, norm):
        pass


def private(factory=net, data=(RARE, 1 - Y), test=TEST, first=0):
    task = make_task("mine", factory, data, functional.cross_entropy, test=test)
    schedule = Training(steps=2, local_batch=10, momentum=0.0, lr=LR, privacy=50.0, clip_samples=NORM)
    sums = Noiseless(Budget(50.0, 1e-5, Spending(1.0, 2.0, 2), batch=10), b"s" * 32)
    trainer = Trainer(task, torch.arange(first, len(task.train)), 3, 0, schedule, device="cpu", private=sums)
    rehearse(trainer)
    return trainer


class Reacting(nn.Linear):
    def __init__(self, react, above=20):
        super().__init__(4, 2)
        self.react, self.above, self.factor, self.seen = react, above, 1.0, []
        self.register_buffer("shift", torch.zeros(4))
        self.frozen = nn.Parameter(torch.zeros(4), requires_grad=False)

    def forward(self, x):
        if x.max() > self.above:
            self.react(self, x[0])
        return super().forward(x * self.factor + self.shift + self.frozen + sum(self.seen))


class Jittering(nn.Linear):
    def forward(self, x):
        return super().forward(x * random.uniform(-1, 1) if self.training and x.max() < 99 else x)


class Augmented(TensorDataset):
    def __getitem__(self, i):
        return self.tensors[0][i] + 3 * torch.randn(4), self.tensors[1][i]


CASES = {
    "plain": {},
    "dropout": {"factory": lambda: nn.Sequential(nn.Linear(4, 32), nn.Dropout(), nn.Linear(32, 2))},
    "python's randomness": {"factory": lambda: Jittering(4, 2)},
    "augmentation": {"data": Augmented(RARE, Y)},
    "weight in place": {"factory": lambda: Reacting(lambda m, x: m.weight.data.add_(x))},
    "weight assigned": {"factory": lambda: Reacting(lambda m, x: setattr(m.weight, "data", m.weight.data + x))},
    "buffer in place": {"factory": lambda: Reacting(lambda m, x: m.shift.data.add_(x))},
    "buffer assigned": {"factory": lambda: Reacting(lambda m, x: setattr(m, "shift", x))},
    "frozen": {"factory": lambda: Reacting(lambda m, x: m.frozen.data.add_(x))},
    "attribute": {"factory": lambda: Reacting(lambda m, _: setattr(m, "factor", -5.0))},
    "list": {"factory": lambda: Reacting(lambda m, x: m.seen.append(x))},
}


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_one_sample_moves_what_leaves_the_node_by_one_clip_norm_at_most(name):
    having, lacking = private(**CASES[name]), private(**CASES[name], first=1)
    moved = float((having.step(0) - lacking.step(0)).norm()) * 10 / LR / NORM
    print(f"{name}: {moved:.4f} clip norms")
    assert moved <= 1.001
    torch.testing.assert_close(having.module.state_dict(), lacking.module.state_dict(), rtol=0, atol=0)
    assert having.evaluate() == lacking.evaluate()


def test_change_of_a_buffer_without_a_copy_ends_the_step(monkeypatch):
    monkeypatch.setattr(isolation, "COPIED_BYTES_MAX", 0)
    trainer = private(lambda: Reacting(lambda m, x: m.shift.add_(x)))
    with raises("privacy.large-tensor-changed"):
        trainer.step(0)


WHOLE, LISTED, ARRAYS = Augmented(X, Y), list(zip(X, Y, strict=True)), (X.numpy(), Y.numpy())


@pytest.mark.parametrize(
    ("parts", "code", "named"),
    [
        ({"factory": lambda: nn.Embedding(5, 2, max_norm=1.0)}, "privacy.embedding-max-norm", "max_norm"),
        (
            {"factory": lambda: Reacting(lambda m, _: m.weight.data.clamp_(max=0), -9)},
            "privacy.state-without-noise",
            "trainable parameters",
        ),
        ({"data": ConcatDataset([WHOLE, WHOLE])}, "privacy.repeated-sample", None),
        ({"data": LISTED + LISTED[:3]}, "privacy.repeated-sample", None),
        ({"data": (X, Y), "test": (X[30:], Y[30:])}, "privacy.tested-on-training-data", None),
        ({"data": ARRAYS, "test": ARRAYS}, "privacy.tested-on-training-data", None),
        ({"data": LISTED, "test": LISTED[:5]}, "privacy.tested-on-training-data", None),
        ({"data": DataLoader(WHOLE), "test": Subset(WHOLE, [7])}, "privacy.tested-on-training-data", None),
    ],
)
def test_what_would_leave_without_noise_is_refused(parts, code, named):
    with raises(code, match=named) as refusal:
        private(**parts)
    assert refusal.value.remedy


def test_disjoint_parts_of_one_data_set_are_accepted():
    assert private(data=(X[:30], Y[:30]), test=(X[30:], Y[30:])).evaluate().samples == 10
    assert private(data=Subset(WHOLE, range(30)), test=Subset(WHOLE, range(30, 40))).evaluate().samples == 10


def test_one_function_for_training_and_test_data_gives_the_same_data():
    def data():
        return X.clone(), Y

    task = p2pnode.task(net, data, functional.cross_entropy, test=data).build(None)
    assert task.test is task.train


RECORD = "diagnosis 4711"


class Broken(TensorDataset):
    def __getitem__(self, i):
        return float(RECORD)


def test_rehearsal_reads_no_private_sample_and_an_error_quotes_none():
    trainer = private(data=Broken(X, Y))
    with raises("user-code.failed-on-private-data", UserCodeError, match=r"ValueError.*test_isolation\.py") as raised:
        trainer.step(0)
    assert RECORD not in "".join(traceback.format_exception(raised.value))


def test_logged_traceback_shows_no_local_variable(tmp_path, capsys):
    record = RECORD
    try:
        record[99]
    except IndexError:
        open_log(tmp_path / "log", "a", "people").exception("failed", exc_info=True)
    shown = capsys.readouterr().err
    assert "IndexError" in shown
    assert record not in shown
