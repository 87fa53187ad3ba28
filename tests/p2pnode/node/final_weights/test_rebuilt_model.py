import json

import pytest
import torch
import transformers
from torch import nn
from torch.nn.utils import prune

from p2pnode.node.final_weights import pretrained
from tests.raising import raises

pytestmark = pytest.mark.long


TOKENS = torch.arange(5)[None]


class Adapted(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.shift = nn.Parameter(torch.ones(4))

    def forward(self, x):
        return super().forward(x) + self.shift


def bert(kind=transformers.BertForSequenceClassification, **more):
    torch.manual_seed(0)
    sizes = {"vocab_size": 9, "hidden_size": 4, "num_hidden_layers": 2, "num_attention_heads": 1}
    return kind(transformers.BertConfig(**sizes, intermediate_size=4, initializer_range=1.0, **more)).eval()


def write(model, folder):
    pretrained.describe(model, folder / "no start").save(folder / "description.json")
    pretrained.write_folder(
        folder / "out", pretrained.Description.load(folder / "description.json"), model.state_dict()
    )


def assert_restored(model, folder):
    write(model, folder)
    assert json.loads((folder / "description.json").read_text())["misfits"] == []
    torch.testing.assert_close(type(model).from_pretrained(folder / "out")(TOKENS)[0], model(TOKENS)[0])


@pytest.mark.parametrize(
    ("change", "misfit"),
    [
        (lambda model: setattr(model, "classifier", nn.Sequential(nn.Linear(4, 2))), "classifier.weight"),
        (lambda model: setattr(model.bert.pooler, "dense", Adapted()), "dense.shift"),
        (lambda model: model.bert.encoder.layer.pop(1), "layer.1."),
        (lambda model: model.bert.encoder.layer.append(bert().bert.encoder.layer[0]), "layer.2."),
        (lambda model: prune.l1_unstructured(model.classifier, "weight", 0.5), "classifier.weight"),
    ],
)
def test_folder_is_refused_if_its_loader_would_build_other_layers(tmp_path, change, misfit):
    change(model := bert())
    with raises("export.folder-unsupported", match=misfit):
        write(model, tmp_path)
    assert not (tmp_path / "out").exists()


def test_folder_may_lack_an_unused_pooler_and_have_a_head_that_only_the_script_calls(tmp_path):
    model = bert(transformers.BertModel)
    model.pooler, model.encoder.second_head = None, nn.Linear(4, 2)
    assert_restored(model, tmp_path)


@pytest.mark.parametrize("is_declared", [True, False])
def test_folder_has_exactly_the_copies_that_its_loader_does_not_tie(tmp_path, is_declared):
    model = bert(transformers.BertForMaskedLM, tie_word_embeddings=is_declared)
    model.get_output_embeddings().weight = model.get_input_embeddings().weight
    model.bert.encoder.layer[1].output = model.bert.encoder.layer[0].output
    vars(model).pop("all_tied_weights_keys", None)  # Version 4 lacks it.
    assert_restored(model, tmp_path)
    assert ("cls.predictions.decoder.weight" in pretrained.describe(model, tmp_path).names) != is_declared


def test_version_4_refuses_a_head_that_its_loader_would_tie_again(tmp_path):
    model = bert(transformers.BertForMaskedLM)
    model.get_output_embeddings().weight = nn.Parameter(torch.ones(9, 4))
    vars(model).pop("all_tied_weights_keys", None)
    with raises("export.folder-unsupported", match="decoder.weight"):
        write(model, tmp_path)
