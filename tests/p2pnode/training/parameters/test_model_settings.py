from collections import defaultdict
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.training.parameters.model_settings import meaning, require_same_meaning, same_outputs
from p2pnode.training.parameters.weights import fingerprint
from tests.loops import Loop, a_model, homes_for
from tests.raising import raises

SETTINGS = {"id2label": {0: "ill", 1: "well"}, "hidden_act": "gelu", "rope_theta": 100, "dropout": 0.1}


class PreTrainedConfig(SimpleNamespace):
    pass


def configured(alpha=8, **changes):
    model = a_model()
    model.config = PreTrainedConfig(to_dict=(SETTINGS | changes).copy)
    model.peft_config = {"default": PreTrainedConfig(to_dict={"lora_alpha": alpha}.copy)}
    return model


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {"id2label": {0: "well", 1: "ill"}},
        {"id2label": {0: "LABEL_0", 1: "LABEL_1"}, "label2id": {"well": 0, "ill": 1}},
        {"hidden_act": "relu"},
        {"alpha": 16},
    ],
)
def test_site_whose_outputs_mean_something_else_is_refused_before_it_trains(tmp_path, changes):
    [home] = homes_for(configured(), tmp_path)
    with raises("model.other-settings"):
        p2pnode.attach(configured(**changes), None, home.path).__enter__()


@pytest.mark.long
def test_sites_may_differ_in_the_rest_and_leave_settings_open(tmp_path):
    [home] = homes_for(configured(), tmp_path)
    other = configured(dropout=0, rope_theta=100.0, problem_type="regression", id2label={"0": "LABEL_0"})
    assert Loop(other).run(home).result.failure is None


def test_long_lists_of_a_plain_module_differ_in_their_last_names():
    one, other = nn.Linear(1, 1), nn.Linear(1, 1)
    one.classes = [f"é{number}" for number in range(1000)]
    other.class_to_idx = {name: number for number, name in enumerate(one.classes)}
    require_same_meaning(meaning(one), meaning(other))
    one.classes[-2:] = one.classes[:-3:-1]
    with raises("model.other-settings", match="one list for all sites"):
        require_same_meaning(meaning(one), meaning(other))


def test_personal_head_has_labels_of_its_own():
    assert [any("ill" in line for line in fingerprint(configured(), part).meaning) for part in (None, "2")] == [1, 0]


def test_genesis_of_a_model_without_settings_has_no_new_key(tmp_path):
    [home] = homes_for(a_model(), tmp_path)
    assert not any(key in home.genesis.read_text() for key in ("meaning", "loop_rounds"))


def test_vocabulary_that_the_model_carries_is_compared_and_not_shown():
    one, other = nn.Embedding(3, 1), nn.Embedding(3, 1)
    one.vocabulary, other.stoi = ["fever", "cough", "rash"], {"rash": 2, "fever": 0, "cough": 1}
    assert "fever" not in str(meaning(one))
    require_same_meaning(meaning(other), meaning(one))
    other.stoi |= {"fever": 1, "cough": 0}
    with raises("model.other-settings", match="one file with the vocabulary"):
        require_same_meaning(meaning(other), meaning(one))


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ({"a": 0, "b": 0, "c": 1}, {"c": 1, "b": 0, "a": 0}, True),
        ({"a": 0, "b": 1}, {"a": 1, "b": 2}, False),
        (defaultdict(int, a=1, x=0), defaultdict(int, a=1, y=0), True),
        ({"a": torch.zeros(2)}, {"a": torch.ones(2)}, True),
    ],
)
def test_only_the_numbers_of_words_are_compared(one, other, same):
    models = nn.Embedding(3, 1), nn.Embedding(3, 1)
    models[0].vocab, models[1].vocab = one, other
    assert (meaning(models[0]) == meaning(models[1])) == same


@pytest.mark.parametrize("other", [None, 1])
def test_sites_must_give_an_exchanged_embedding_the_same_padding_row(other):
    def stated(row, personal=None):
        return fingerprint(nn.Sequential(nn.Embedding(9, 2, row), nn.Linear(2, 1)), personal).meaning

    with raises("model.other-settings"):
        require_same_meaning(stated(other), stated(0))
    assert stated(0, personal="0") == ()
    assert same_outputs(stated(0), ())
    assert not same_outputs(stated(0), ('labels = ["ill"]',))
