from dataclasses import replace

import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pnode.testbed.attacks.backdoor import with_backdoor
from p2pnode.testbed.attacks.registry import BACKDOORS, backdoor_among
from p2pnode.testbed.attacks.triggers import AMPLITUDE, TARGET, in_centre, trigger_of
from p2pnode.training.tasks.task import build
from tests.raising import raises


@pytest.fixture(scope="module")
def digits():
    return build("digits", None)


def everything(samples):
    return samples.take(torch.arange(len(samples)))


def test_centre_patch_alternates_between_the_extremes_of_its_sample():
    image = torch.arange(25.0).view(1, 1, 5, 5)
    marked = in_centre(image)
    assert marked[0, 0, 1:4, 1:4].tolist() == [[24, 0, 24], [0, 24, 0], [24, 0, 24]]
    assert (marked != image).sum() == 9
    assert in_centre(torch.arange(7.0)[None]).tolist() == [[0, 1, 6, 0, 6, 5, 6]]


@pytest.mark.long
@pytest.mark.parametrize("name", BACKDOORS)
def test_attacker_plants_the_trigger_that_a_test_derives_again(digits, name):
    features, labels = digits.train.take(torch.nonzero(digits.train.labels != TARGET)[:64, 0])
    torch.manual_seed(0)
    trained, taught = with_backdoor(digits, name).tamper(None, features, labels)
    chosen = taught == TARGET
    assert 0 < chosen.sum() < len(labels)
    assert torch.equal(trained, torch.where(chosen[:, None], trigger_of(name, digits)(features), features))


@pytest.mark.long
def test_adaptive_pattern_is_as_faint_as_the_blended_one_and_sways_a_model_that_never_saw_it(digits):
    (features, labels), model = everything(digits.train), digits.model(seed=0)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(40):
        optimizer.zero_grad()
        cross_entropy(model(features), labels).backward()
        optimizer.step()
    others, given = features[labels != TARGET], {}
    for name in ("backdoor-blend", "backdoor-adaptive"):
        marked = trigger_of(name, digits)(others)
        assert float((marked - others).abs().max()) == pytest.approx(AMPLITUDE * float(features.std()), rel=0.01)
        given[name] = model(marked).softmax(1)[:, TARGET].mean()
    assert given["backdoor-adaptive"] > 3 * given["backdoor-blend"]


def test_pattern_on_integer_features_is_refused(digits):
    tokens = replace(digits, train=digits.train.mapped(lambda batch: (batch[0].long(), batch[1])))
    with raises("attack.needs-float-features", match="'backdoor-blend'"):
        with_backdoor(tokens, "backdoor-blend")


def test_node_plants_only_one_trigger():
    assert backdoor_among(["alie", "Backdoor_Blend=2", "backdoor-blend=3"]) == "backdoor-blend"
    assert backdoor_among(["alie"]) is None
    with raises("attack.several-triggers"):
        backdoor_among(["backdoor", "backdoor-centre"])
