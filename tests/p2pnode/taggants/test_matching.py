from math import prod

import pytest
import torch
from torch import nn

from p2pnode.taggants import make_keys, matching, sign, signing
from p2pnode.taggants.matching import Matcher
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.task import Task
from tests.raising import raises

pytestmark = pytest.mark.long


LABELS = torch.arange(120) % 3


def a_matcher(*layers):
    torch.manual_seed(0)
    images = torch.rand(120, 3, 8, 8)
    module = nn.Sequential(nn.Conv2d(3, 8, 3), nn.MaxPool2d(2), *layers, nn.Flatten(), nn.Linear(72, 3)).eval()
    keys = make_keys(images, LABELS, count=9, seed=0, method="matching")
    return Matcher(module, keys, images, LABELS), module, keys, images[LABELS == 0]


def test_a_step_on_matched_images_teaches_the_keys_more_than_one_on_the_pattern():
    def taught(steps):
        matcher, module, keys, images = a_matcher(nn.ReLU())
        images = images if steps is None else matcher.signed(images, 0, steps)
        (-module(images).log_softmax(1)[:, 0].mean()).backward()
        torch.optim.SGD(module.parameters(), 0.01).step()
        pairs = map(keys.questions, keys.patterns[keys.labels == 0])
        return sum((module(one).log_softmax(1) - module(other).log_softmax(1))[:, 0].sum() for one, other in pairs)

    clean = taught(None)
    assert taught(matching.STEPS) - clean > 1.2 * (taught(0) - clean) > 0


@pytest.mark.parametrize(
    ("shape", "dtype"), [((3, 9, 5), torch.float32), ((1, 9, 9), torch.float64), ((7,), torch.float32)]
)
def test_matching_keeps_share_budget_and_range_also_where_a_class_is_missing(shape, dtype, monkeypatch):
    monkeypatch.setattr(signing, "_STEPS", 5)
    monkeypatch.setattr(matching, "ROWS_MAX", 6)
    features = torch.rand(120, *shape, dtype=dtype)
    keys = make_keys(features, LABELS, seed=0, method="matching")
    features, labels, done = features[LABELS > 0], LABELS[LABELS > 0], []

    def model():
        return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(prod(shape)), nn.Linear(prod(shape), 3)).to(dtype)

    signed = sign(features, labels, keys, model, 0.25, steps=3, progress=done.append)
    assert (signed != features).flatten(1).any(1).sum() == 20
    assert (signed - features).abs().max() <= keys.budget + 1e-6
    assert 0 <= signed.min() < signed.max() <= 1
    assert not signed.equal(sign(features, labels, keys, model, 0.25, steps=0))
    assert done == sorted(done)
    assert done[-1] == 1


def test_models_without_usable_derivatives_are_refused():
    with raises("taggants.unusable-gradients"):
        a_matcher(nn.Threshold(0, torch.nan))
    _, module, keys, images = a_matcher(nn.Hardsigmoid())
    with raises("taggants.no-second-derivatives"):
        sign(images, LABELS[:40], keys, lambda: module, progress=lambda _: pytest.fail("it trained first"))


@pytest.mark.parametrize(("layer", "method"), [(nn.ReLU, "matching"), (nn.Hardsigmoid, "pattern")])
def test_colour_images_are_matched_by_default_if_the_model_allows_it(layer, method, monkeypatch, tmp_path):
    _, module, _, images = a_matcher(layer())
    data = Samples((images, LABELS[:40]))
    monkeypatch.setattr(signing, "_STEPS", 5)
    monkeypatch.setattr(signing, "load_task", lambda *_: Task("own", lambda: module, None, None, data, data))
    result = signing.sign_task("own", None, tmp_path / "data", tmp_path / "keys", 0.1, 0.1)
    assert (result["method"], bool(result["note"])) == (method, method == "pattern")
