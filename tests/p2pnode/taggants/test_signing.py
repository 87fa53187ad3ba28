import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.taggants import audit, make_keys, sign, signing
from tests.raising import raises

COLUMNS, CLASSES = 200, 4


def network():
    return nn.Sequential(nn.Linear(COLUMNS, 32), nn.ReLU(), nn.Linear(32, CLASSES))


@pytest.fixture(scope="module")
def data():
    """Classes that differ in their mean, and overlap."""
    random = torch.Generator().manual_seed(0)
    labels = torch.randint(CLASSES, (2000,), generator=random)
    means = torch.rand(CLASSES, COLUMNS, generator=random) / 4
    return means[labels] + torch.rand(2000, COLUMNS, generator=random), labels


@pytest.fixture
def briefly(monkeypatch):
    """The model that finds the hardest images learns next to nothing."""
    monkeypatch.setattr(signing, "_STEPS", 5)


def trained(features, labels):
    torch.manual_seed(1)
    model = network()
    optimiser = torch.optim.Adam(model.parameters(), 0.003)
    for _ in range(300):
        rows = torch.randint(len(features), (64,))
        optimiser.zero_grad()
        cross_entropy(model(features[rows]), labels[rows]).backward()
        optimiser.step()
    return model


@pytest.mark.long
def test_only_models_trained_on_signed_data_are_found(data):
    features, labels = data
    keys = make_keys(features, labels, budget=0.1, seed=0)
    signed = sign(features, labels, keys, network, share=0.5)
    assert audit(keys, trained(signed, labels)).p < 1e-6
    assert audit(keys, trained(features, labels)).p > 0.01


def test_signing_stays_within_budget_range_and_share(data, briefly):
    features, labels = data
    keys = make_keys(features, labels, budget=0.05, seed=0)
    signed = sign(features, labels, keys, network, share=0.1)
    reach = features.amax(0) - features.amin(0)
    assert ((signed - features).abs() <= 0.05 * reach + 1e-6).all()
    assert (signed >= features.amin(0)).all()
    assert (signed <= features.amax(0)).all()
    changed = (signed != features).any(1)
    for label in range(CLASSES):
        assert changed[labels == label].double().mean() == pytest.approx(0.1, abs=0.01)


@pytest.mark.long
@pytest.mark.parametrize("method", ["pattern", "matching"])
def test_signed_images_of_8_bits_have_no_values_that_reveal_them(method, briefly):
    def model():
        return nn.Sequential(nn.Flatten(), nn.Linear(192, 8), nn.Tanh(), nn.Linear(8, 2))

    images, labels = (torch.randint(256, (100, 3, 8, 8)) / 255 - 0.4) / 0.25, torch.arange(100) % 2
    signed = sign(images, labels, make_keys(images, labels, budget=0.0627, seed=0, method=method), model, 0.1)
    assert torch.isin(signed, images).all()
    assert (signed - images).abs().max() == pytest.approx(16 / 255 / 0.25)
    faint = sign(images, labels, make_keys(images, labels, budget=0.003, seed=0, method=method), model, 0.1)
    assert (faint != images).flatten(1).any(1).sum() == 10


def test_signing_leaves_the_global_randomness_alone(data, briefly):
    before = torch.get_rng_state()
    sign(*data, make_keys(*data), network)
    assert torch.get_rng_state().equal(before)


@pytest.mark.parametrize(
    ("model", "share", "code", "named"),
    [
        (network, 0, "taggants.share-out-of-range", None),
        (lambda: nn.Sequential(nn.Linear(COLUMNS, 1), nn.Flatten(0)), 0.1, "taggants.no-class-scores", "4 classes"),
    ],
)
def test_unusable_share_or_model_is_refused(data, model, share, code, named):
    with raises(code, match=named):
        sign(*data, make_keys(*data), model, share)


def test_each_class_is_signed_however_small_the_share(data, briefly):
    features, labels = data
    keys = make_keys(features, labels, seed=0)
    changed = (sign(features, labels.int(), keys, network, share=1e-6) != features).any(1)
    assert labels[changed].bincount(minlength=CLASSES).tolist() == [1] * CLASSES


@pytest.mark.parametrize(("columns", "more"), [(COLUMNS - 1, 0), (COLUMNS, 1)])
def test_keys_of_other_data_are_refused(data, columns, more):
    features, labels = data
    with raises("taggants.keys-mismatch"):
        sign(features[:, :columns], labels + more, make_keys(*data), network)
