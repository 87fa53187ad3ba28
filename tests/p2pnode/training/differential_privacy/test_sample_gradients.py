from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector

from p2pnode.config.genesis import Training
from p2pnode.training.differential_privacy import sample_gradients
from p2pnode.training.differential_privacy.sample_gradients import SampleGradients
from p2pnode.training.parameters.flat_model import FlatModel
from p2pnode.training.rehearsal import rehearse
from p2pnode.training.tasks.task import build
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer
from tests.raising import raises

pytestmark = pytest.mark.long


SAMPLES = 12


class Branching(nn.Linear):
    """Has a data-dependent branch, which vmap does not support."""

    def forward(self, features):
        return super().forward(features) * (2.0 if features.sum() > 0 else 1.0)


class Tied(nn.Module):
    """Has tied weights, a frozen one, a scalar one and one in bfloat16."""

    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(6, 6), nn.Linear(6, 6)
        self.last.weight = self.first.weight
        self.frozen = nn.Parameter(torch.randn(6), requires_grad=False)
        self.scale = nn.Parameter(torch.tensor(0.7))
        self.rounded = nn.Parameter(torch.ones(6, dtype=torch.bfloat16))

    def forward(self, x):
        return self.last(self.first(x).tanh() * self.scale + self.frozen)[:, :3] * self.rounded[:3].float()


MODELS = {
    "perceptron": lambda: nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3)),
    "convolution": lambda: nn.Sequential(
        nn.Unflatten(1, (1, 6)), nn.Conv1d(1, 4, 3), nn.GroupNorm(2, 4), nn.Flatten(), nn.Linear(16, 3)
    ),
    "tied": Tied,
    "branching": lambda: Branching(6, 3),
}


def a_batch(seed, samples=SAMPLES):
    generator = torch.Generator().manual_seed(seed)
    scales = 10 ** (4 * torch.rand(samples, 1, generator=generator) - 2)
    return torch.randn(samples, 6, generator=generator) * scales, torch.randint(3, (samples,), generator=generator)


def by_plain_loop(model, batch, norm):
    """The mean of scaled gradients, one backward pass a sample."""
    total = torch.zeros_like(model.vector)
    for features, label in zip(*batch, strict=True):
        model.accumulate([functional.cross_entropy(model.module(features[None]), label[None])])
        total += model.gradient * min(1.0, norm / model.gradient.norm().item())
    return total / len(batch[0])


def a_model(name, seed=0):
    torch.manual_seed(seed)
    return FlatModel(MODELS[name](), torch.device("cpu"))


def the_mean(model, batch, norm, parts=1):
    SampleGradients(model, functional.cross_entropy, norm, parts).mean(0, [batch], nullcontext)
    return model.gradient.clone()


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("norm", [0.01, 1.0, 1e6])
def test_mean_of_clipped_gradients_equals_a_plain_loop(name, norm):
    model, batch = a_model(name), a_batch(1)
    expected = by_plain_loop(model, batch, norm)
    torch.testing.assert_close(the_mean(model, batch, norm), expected, rtol=1e-4, atol=1e-6 * norm)
    assert the_mean(model, batch, norm, parts=5).allclose(expected, rtol=1e-4, atol=1e-6 * norm)


@pytest.mark.parametrize("name", MODELS)
def test_one_sample_moves_the_mean_by_at_most_the_norm(name):
    """Whatever the sample. Replacing it moves the mean by twice as much at most."""
    for seed in range(10):
        model, (features, labels) = a_model(name, seed), a_batch(seed)
        with_all = the_mean(model, (features, labels), 0.5) * SAMPLES
        features[3] = torch.tensor([0.0, 1e30, torch.nan][seed % 3]) if seed % 2 else -features[3]
        replaced = the_mean(model, (features, labels), 0.5) * SAMPLES
        without = the_mean(model, (features[4:], labels[4:]), 0.5) * (SAMPLES - 4)
        without += the_mean(model, (features[:3], labels[:3]), 0.5) * 3
        assert (with_all - without).norm() <= 0.5 * (1 + 1e-4)
        assert (with_all - replaced).norm() <= 1.0 * (1 + 1e-4)


def test_memory_is_bounded_by_chunks(monkeypatch):
    model, batch = a_model("perceptron"), a_batch(1)
    whole = the_mean(model, batch, 0.1)
    monkeypatch.setattr(sample_gradients, "CHUNK_NUMBERS_MAX", 2 * (3 * len(model.vector) + 64 * 7))
    sizes, split = [], torch.split
    monkeypatch.setattr(torch, "split", lambda tensor, size: sizes.append(size) or split(tensor, size))
    torch.testing.assert_close(the_mean(model, batch, 0.1), whole)
    assert sizes == [2]


def test_large_tensors_take_one_sample_at_a_time_and_keep_the_norm(monkeypatch):
    model = FlatModel(nn.Linear(2**20, 3), torch.device("cpu"))
    features, vmapped = torch.full((1, 2**20), 1e-3), []
    features[0, :64] = 10  # Beside these, a plain sum in float32 loses all other squares.
    monkeypatch.setattr(sample_gradients, "vmap", lambda *arguments, **_: vmapped.append(arguments))
    mean = the_mean(model, (features, model.module(features).argmin(1)), 0.5)
    assert not vmapped
    assert float(mean.double().norm()) == pytest.approx(0.5, rel=1e-5)


def test_samples_of_unequal_length_are_taken_by_themselves():
    """A batch would pad them, and then the longest one would change the others."""
    texts = [(torch.randn(length, 6), torch.tensor(length % 3)) for length in (2, 5, 3, 4)]

    def padded(samples):
        features = nn.utils.rnn.pad_sequence([features for features, _ in samples], batch_first=True)
        return features, torch.stack([label for _, label in samples])

    class Pooled(nn.Linear):
        def forward(self, x):
            return super().forward(x).mean(1)

    torch.manual_seed(0)
    task = make_task(
        "texts",
        lambda: Pooled(6, 3),
        torch.utils.data.DataLoader(texts, 4, collate_fn=padded),
        functional.cross_entropy,
    )
    trainer = a_trainer(task, 4)
    model, total = FlatModel(task.model(3), torch.device("cpu")), 0
    for features, label in texts:
        model.accumulate([functional.cross_entropy(model.module(features[None]), label[None])])
        total += model.gradient * min(1.0, 0.1 / model.gradient.norm().item())
    torch.testing.assert_close(trainer.direction(0), total / 4)


def a_trainer(task, local_batch=SAMPLES, norm=0.1, **options):
    schedule = Training(steps=9, local_batch=local_batch, momentum=0.0, lr=0.5, clip_samples=norm)
    return Trainer(task, torch.arange(len(task.train)), 3, 0, schedule, device="cpu", **options)


def test_trainer_scales_down_the_gradient_of_each_sample():
    digits = build("digits", None)
    trainer, plain = a_trainer(digits), a_trainer(digits, norm=1e9)
    features, labels = trainer.minibatch(0)
    model = FlatModel(digits.model(3), torch.device("cpu"))
    torch.testing.assert_close(trainer.direction(0), by_plain_loop(model, (features, labels), 0.1))
    model.accumulate([functional.cross_entropy(model.module(features), labels)])
    torch.testing.assert_close(plain.direction(0), model.gradient, rtol=1e-4, atol=1e-6)
    assert plain.batch_loss == pytest.approx(functional.cross_entropy(model.module(features), labels).item())


@pytest.mark.parametrize("name", ["perceptron", "branching"])
def test_layer_noise_differs_by_sample_and_repeats(name):
    def noisy():
        return nn.Sequential(nn.Dropout(0.5), MODELS[name]())

    task = make_task("noisy", noisy, a_batch(0), functional.cross_entropy)
    first, again = a_trainer(task), a_trainer(task)
    assert first.direction(4).equal(again.direction(4))
    assert first.direction(4).equal(again.direction(4)), "vmap failed the first time, and was not tried again"
    same = (torch.ones(SAMPLES, 6), torch.zeros(SAMPLES, dtype=torch.int64))
    one = make_task("noisy", noisy, same, functional.cross_entropy)
    gradients = a_trainer(one, norm=1e9).direction(0), a_trainer(one, local_batch=1, norm=1e9).direction(0)
    assert not torch.allclose(*gradients)
    assert parameters_to_vector(one.model(3).parameters()).shape == gradients[0].shape


def weighted(outputs, labels):
    return functional.cross_entropy(outputs, labels, weight=torch.tensor([1.0, 5.0, 0.1]))


@pytest.mark.parametrize(
    ("loss", "remedy"),
    [
        (weighted, "must multiply"),
        (lambda out, y: functional.cross_entropy(out, y) * len(y), "plain mean"),
    ],
)
def test_loss_that_is_no_mean_over_samples_is_refused(loss, remedy):
    task = make_task("own", MODELS["perceptron"], a_batch(0), loss)
    with raises("clipping.loss-not-a-mean", match=f"clip_samples: .*{remedy}"):
        rehearse(a_trainer(task))
    rehearse(a_trainer(replace(task, loss=functional.cross_entropy)))


def test_layer_that_mixes_samples_is_refused():
    def factory():
        return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4, track_running_stats=False), nn.Linear(4, 3))

    task = make_task("own", factory, a_batch(0), functional.cross_entropy)
    with raises("clipping.batch-norm", match="clip_samples: layer 1 .*GroupNorm"):
        a_trainer(task)


def test_several_devices_are_refused():
    with raises("device.clipping-needs-one"):
        Trainer(
            build("digits", None),
            torch.arange(50),
            3,
            0,
            Training(steps=1, local_batch=8, momentum=0.0, lr=0.5, clip_samples=1.0),
            device="cpu,cpu",
        )


def moved_by_one_sample(gradient, norm, *, vmapped):
    """The length of a sample's clipped gradient, relative to the norm."""
    module = nn.Sequential(nn.Linear(4, 1, bias=False), nn.Linear(1, 1, bias=False).requires_grad_(False))
    nn.init.constant_(module[1].weight, gradient)
    if not vmapped:
        module[0].weight.register_hook(lambda same: same)
    model = FlatModel(module, torch.device("cpu"))
    gradients = SampleGradients(model, lambda outputs, _: outputs.mean(), norm)
    gradients.mean(0, [(torch.ones(1, 4), torch.zeros(1))], nullcontext)
    return model.gradient.double().norm().item() / norm


@pytest.mark.parametrize("vmapped", [True, False])
def test_tiny_norm_bounds_a_gradient_whose_squares_underflow(vmapped):
    assert 0 < moved_by_one_sample(1e-23, 1e-30, vmapped=vmapped) <= 1
    assert moved_by_one_sample(1.0, 1e-30, vmapped=vmapped) == pytest.approx(1)


@pytest.mark.parametrize("vmapped", [True, False])
def test_tiny_norm_bounds_a_gradient_whose_factor_is_subnormal(vmapped):
    """The factor 7.7e-46 would be rounded up to 1.4e-45."""
    assert moved_by_one_sample(6.5e14, 1e-30, vmapped=vmapped) <= 1
